# A boot sector that counts its orderly stops. It prints the count on the serial port, and waits for the ACPI power
# button. It then raises the count on its disk and powers off. Linux would boot too slowly in an emulator in an emulator.
        .code16
        .set LOADED, 0x7c00
        .set SERIAL, 0x3f8
        .set PM1_STATUS, 0x600
        .set PM1_ENABLE, 0x602
        .set PM1_CONTROL, 0x604
        .set POWER_BUTTON, 0x100
        .set SLEEP, 0x2000

start:  xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        movzx %dl, %bp                          # the BIOS's number of this disk
        mov $PM1_ENABLE, %dx
        mov $POWER_BUTTON, %ax
        out %ax, %dx

        mov $LOADED + text - start, %si
        mov $end - text, %cx
        mov $SERIAL, %dx
        rep outsb

        mov $PM1_STATUS, %dx
        sti
idle:   hlt
        in %dx, %ax
        test $POWER_BUTTON, %ax
        jz idle

        incb LOADED + count - start
        mov $0x0301, %ax                        # write one sector
        mov $LOADED, %bx
        mov $1, %cx                             # to the start of the disk
        mov %bp, %dx
        int $0x13

        mov $PM1_CONTROL, %dx
        mov $SLEEP, %ax
        out %ax, %dx
off:    hlt
        jmp off

text:   .ascii "orderly stops: "
count:  .ascii "0\r\n"
end:    .org 510
        .word 0xaa55

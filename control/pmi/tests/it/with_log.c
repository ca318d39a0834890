/* Reports an error as Open MPI 5 does: it prints the text itself only if the server refuses it. */
#include <pmix.h>
#include <stdio.h>

int main(void) {
    const char *cause = "the cause\n";
    pmix_proc_t own;
    pmix_info_t entry;
    if (PMIx_Init(&own, NULL, 0) != PMIX_SUCCESS) return 2;
    PMIX_INFO_LOAD(&entry, PMIX_LOG_STDERR, cause, PMIX_STRING);
    pmix_status_t logged = PMIx_Log(&entry, 1, NULL, 0);
    if (logged != PMIX_SUCCESS && logged != PMIX_OPERATION_SUCCEEDED) fputs(cause, stderr);
    return PMIx_Finalize(NULL, 0);
}

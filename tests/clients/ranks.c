/* An MPI program for MPICH and Open MPI. Rank 0 prints the sum of the ranks, the number of ranks on its host, and each rank's host.
 *
 * With the argument `abort` or `crash`, the last rank fails while the others wait for it. With `size`, the ranks exchange nothing,
 * and rank 0 prints their number. */
#include <mpi.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { NAME_BYTES = 65, ABORT_CODE = 42 };

int main(int argc, char **argv) {
    const char *mode = argc > 1 ? argv[1] : "";
    int rank, size, sum, neighbours;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    if (!strcmp(mode, "size")) {
        if (rank == 0) printf("%d\n", size);
        return MPI_Finalize();
    }
    if (*mode) {
        /* A rank that is still connecting to the last one would fail by itself. */
        MPI_Barrier(MPI_COMM_WORLD);
        if (rank == size - 1 && !strcmp(mode, "abort")) MPI_Abort(MPI_COMM_WORLD, ABORT_CODE);
        if (rank == size - 1) raise(SIGKILL);
        for (;;) pause();
    }

    MPI_Comm host;
    MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &host);
    MPI_Comm_size(host, &neighbours);
    MPI_Comm_free(&host);
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    char name[NAME_BYTES] = "";
    char *names = calloc(size, NAME_BYTES);
    gethostname(name, NAME_BYTES - 1);
    MPI_Gather(name, NAME_BYTES, MPI_CHAR, names, NAME_BYTES, MPI_CHAR, 0, MPI_COMM_WORLD);
    if (rank == 0) {
        printf("sum %d, %d here, on", sum, neighbours);
        for (int other = 0; other < size; other++) printf(" %s", names + other * NAME_BYTES);
        printf("\n");
    }
    return MPI_Finalize();
}

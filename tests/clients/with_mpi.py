"""Sums the ranks of an MPI job, and names their hosts."""

from mpi4py import MPI

world = MPI.COMM_WORLD
total = world.allreduce(world.rank)
hosts = world.gather(MPI.Get_processor_name())
if world.rank == 0:
    print(f"sum {total} on {' '.join(sorted(hosts))}")

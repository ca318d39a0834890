"""Sums squares on two Dask workers that dask-jobqueue submits."""

import os

from dask.distributed import Client
from dask_jobqueue import SGECluster


def main():
    cluster = SGECluster(
        cores=1,
        memory="500MB",
        interface="lo",
        scheduler_options={"dashboard_address": "127.0.0.1:0"},
        worker_extra_args=["--dashboard-address", "127.0.0.1:0"],
    )
    with cluster, Client(cluster) as client:
        cluster.scale(jobs=2)
        client.wait_for_workers(2)
        total = sum(client.gather(client.map(lambda n: n * n, range(100))))
        jobs = client.run(lambda: os.environ["JOB_ID"]).values()
        print(f"sum {total} in jobs {' '.join(sorted(jobs))}")


if __name__ == "__main__":
    main()

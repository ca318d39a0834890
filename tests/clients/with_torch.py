"""Sums a tensor over the processes of torchrun, and names their hosts."""

import socket

import torch
from torch import distributed

distributed.init_process_group("gloo")
tensor = torch.tensor([distributed.get_rank(), 1])
distributed.all_reduce(tensor)
hosts = [None] * distributed.get_world_size()
distributed.all_gather_object(hosts, socket.gethostname())
if distributed.get_rank() == 0:
    print(f"sum {tensor.tolist()} on {' '.join(hosts)}")

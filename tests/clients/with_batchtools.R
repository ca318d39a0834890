# Sums squares in jobs that batchtools submits with its own template. It also lists a running job, and kills it.
library(batchtools)

registry <- makeRegistry("registry", seed = 1)
registry$cluster.functions <- makeClusterFunctionsSGE("sge-simple")
resources <- list(queue = "all.q")

ids <- batchMap(function(n) if (n == 0) Sys.sleep(600) else list(n * n, Sys.getenv("QUEUE")), n = c(2, 3, 0))
submitJobs(ids, resources)
stopifnot(waitForJobs(1:2, sleep = 1))
while (nrow(findRunning(3)) == 0) Sys.sleep(1)
stopifnot(killJobs(3)$killed)

results <- reduceResultsList(1:2)
cat("sum", sum(sapply(results, `[[`, 1)), "in", unique(sapply(results, `[[`, 2)), "\n")

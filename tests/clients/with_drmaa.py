"""Sums squares in a bulk job, and ends another job as Galaxy does."""

import os
import pathlib

import drmaa


def squares(session):
    template = session.createJobTemplate()
    template.remoteCommand = "/bin/sh"
    template.args = ["-c", "echo $((SGE_TASK_ID * SGE_TASK_ID * FACTOR))"]
    template.jobEnvironment = {"FACTOR": "1"}
    template.workingDirectory = os.getcwd()
    template.outputPath = f":square.{drmaa.JobTemplate.PARAMETRIC_INDEX}"
    template.joinFiles = True
    template.nativeSpecification = "-l h_rt=600"
    jobs = session.runBulkJobs(template, 1, 4, 1)
    session.deleteJobTemplate(template)
    session.synchronize(jobs, drmaa.Session.TIMEOUT_WAIT_FOREVER, False)
    for job in jobs:
        info = session.wait(job, drmaa.Session.TIMEOUT_NO_WAIT)
        assert info.hasExited and info.exitStatus == 0, info
        assert float(info.resourceUsage["end_time"]) > 0, info
    return sum(int(path.read_text()) for path in pathlib.Path().glob("square.*"))


def terminated(session):
    template = session.createJobTemplate()
    template.remoteCommand = "/bin/sh"
    template.args = ["-c", "touch up; exec sleep 600"]
    template.workingDirectory = os.getcwd()
    template.nativeSpecification = "--partition=all.q --mem=100"
    job = session.runJob(template)
    while not os.path.exists("up"):
        try:
            raise AssertionError(session.wait(job, 1))
        except drmaa.ExitTimeoutException:
            pass
    assert session.jobStatus(job) == drmaa.JobState.RUNNING
    session.control(job, drmaa.JobControlAction.TERMINATE)
    info = session.wait(drmaa.Session.JOB_IDS_SESSION_ANY)
    return info.terminatedSignal, session.jobStatus(job)


def main():
    with drmaa.Session() as session:
        try:
            raise AssertionError(session.jobStatus("999"))
        except drmaa.InvalidJobException:
            pass
        print(f"sum {squares(session)}, then", *terminated(session))


if __name__ == "__main__":
    main()

"""Scenarios for Jobs and CronJobs.

They do not wait for a backoff or, with one exception, for a schedule. Instead they report that a pod ended, or
that a CronJob last ran, at a time that suits them.
"""

from datetime import UTC, datetime, timedelta

from api_session import Json
from workload_cluster import timestamp
from workload_samples import cpu, indexed_job, job, pod
from workload_session import HOUR, Workloads

COMPLETE = '"type": "Complete"'
FAILED = '"type": "Failed"'
DAY = 24 * HOUR


def start(app: Workloads, count: int, spec: Json) -> None:
    app.create("jobs", "work", spec)
    app.check("created", pending=count)
    app.run()
    app.check("running", f'"ready": {count}', ready=count)


def job_completions(app: Workloads) -> None:
    start(app, 2, job(completions=3, parallelism=2))

    app.exit(0, count=1)
    app.check("the third pod", ready=1, pending=1, succeeded=1)
    app.patch("jobs", "work", spec={"parallelism": 1})
    app.check("less parallel", ready=1, terminating=1, succeeded=1)
    app.stop()
    app.exit(0)
    app.check("the last pod", pending=1, succeeded=2)
    app.exit(0, state="pending")
    app.check("complete", COMPLETE, succeeded=3)

    app.patch("jobs", "work", spec={"ttlSecondsAfterFinished": 0})
    app.check("expired")


def job_work_queue(app: Workloads) -> None:
    """Without `completions`, no pod is added after the first success."""
    start(app, 2, job(parallelism=2))

    app.exit(0, count=1)
    app.check("one has succeeded", ready=1, succeeded=1)
    app.exit(1)
    app.check("complete", COMPLETE, succeeded=1, failed=1)


def job_backoff_limit(app: Workloads) -> None:
    start(app, 2, job(completions=2, parallelism=2, backoffLimit=1))

    app.exit(1, count=1)
    app.check("retried", ready=1, pending=1, failed=1)
    app.exit(1)
    app.check("failing", "FailureTarget", failed=2, terminating=1)
    app.stop()
    app.check("failed", FAILED, failed=2)


def job_backoff_delay(app: Workloads) -> None:
    """The pod ends in the future, so that the delay lasts for the whole scenario."""
    start(app, 1, job())

    app.exit(1, ago=-HOUR)
    app.check("waiting", '"failed": 1', failed=1)
    app.delete_pods("failed")
    app.check("still waiting without the pod")


def job_restarts(app: Workloads) -> None:
    start(app, 1, job("OnFailure", backoffLimit=2))

    app.run(state="ready", restarts=1)
    app.check("restarted", ready=1)
    app.run(state="ready", restarts=2)
    app.check("failing", "BackoffLimitExceeded", terminating=1)
    app.stop()
    app.check("failed", FAILED)


def job_deadline(app: Workloads) -> None:
    start(app, 2, indexed_job(2, backoffLimitPerIndex=0))

    app.patch("jobs", "work", spec={"activeDeadlineSeconds": 1})
    app.check("failing", "DeadlineExceeded", terminating=2)
    app.stop()
    app.check("failed", FAILED)


def job_failure_policy(app: Workloads) -> None:
    rules = [
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
        {"action": "FailJob", "onExitCodes": {"containerName": "main", "operator": "In", "values": [42]}},
    ]
    start(app, 1, job(podFailurePolicy={"rules": rules}))

    disrupted = {"type": "DisruptionTarget", "status": "True", "lastTransitionTime": timestamp()}
    app.patch_pods("ready", "", 1, status={"conditions": [disrupted]})
    app.delete_pods("ready")
    app.check("not replaced while it terminates", '"terminating": 1', terminating=1)
    app.stop()
    app.check("ignored", pending=1)
    app.exit(1, state="pending")
    app.check("counted", '"failed": 1', pending=1, failed=1)
    app.exit(42, state="pending")
    app.check("failed", FAILED, failed=2)


def job_replacement(app: Workloads) -> None:
    """By default, a deleted pod counts as failed, and is replaced while it still terminates."""
    start(app, 1, job())

    app.delete_pods("ready")
    app.check("replaced", pending=1, terminating=1)
    app.exit(0, state="pending")
    app.check("waiting for the old pod", "SuccessCriteriaMet", succeeded=1, terminating=1)
    app.stop()
    app.check("complete", COMPLETE, succeeded=1)


def job_failed_indexes(app: Workloads) -> None:
    rules = [{"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [42]}}]
    start(app, 3, indexed_job(3, backoffLimitPerIndex=1, podFailurePolicy={"rules": rules}))

    app.exit(42, "work-0")
    app.check("an index fails at once", ready=2, failed=1)
    app.exit(1, "work-1")
    app.check("another is retried", ready=1, pending=1, failed=2)
    app.exit(1, state="pending")
    app.check("and fails", '"failedIndexes": "0,1"', ready=1, failed=3)
    app.exit(0)
    app.check("failed", FAILED, succeeded=1, failed=3)


def job_max_failed_indexes(app: Workloads) -> None:
    start(app, 3, indexed_job(3, backoffLimitPerIndex=0, maxFailedIndexes=0))

    app.exit(1, "work-1")
    app.check("failing", "MaxFailedIndexesExceeded", failed=1, terminating=2)
    app.stop()
    app.check("failed", FAILED, failed=1)


def job_success_policy(app: Workloads) -> None:
    start(app, 4, indexed_job(4, successPolicy={"rules": [{"succeededIndexes": "0-2", "succeededCount": 2}]}))

    app.exit(0, "work-0")
    app.check("not yet", '"completedIndexes": "0"', ready=3, succeeded=1)
    app.exit(0, "work-2")
    app.check("met", "SuccessCriteriaMet", succeeded=2, terminating=2)
    app.stop()
    app.check("complete", COMPLETE, succeeded=2)


def job_elastic(app: Workloads) -> None:
    start(app, 3, indexed_job(3))

    app.patch("jobs", "work", spec={"completions": 2, "parallelism": 2})
    app.check("shrunk", ready=2, terminating=1)
    app.stop()
    app.exit(0)
    app.check("complete", COMPLETE, succeeded=2)


def job_suspension(app: Workloads) -> None:
    """A Job that has already run may change its resources and its placement while it is suspended."""
    app.create("jobs", "work", job(suspend=True))
    app.check("created suspended", "JobSuspended")
    app.patch("jobs", "work", spec={"suspend": False})
    app.check("started", pending=1)
    app.run()
    app.check("running", ready=1)

    app.patch("jobs", "work", spec={"suspend": True})
    app.check("suspended", "JobSuspended", terminating=1)
    changed = pod(cpu("10m"), nodeSelector={"kubernetes.io/hostname": "node-b"})
    app.patch("jobs", "work", spec={"template": {"spec": changed}})
    app.patch("jobs", "work", spec={"suspend": False})
    app.check("resumed", "JobResumed", pending=1, terminating=1)


def job_ownership(app: Workloads) -> None:
    """A Job of another manager gets no pods, and the pods of a deleted Job lose their finalizer."""
    app.create("jobs", "foreign", job(managedBy="example.com/other"))
    start(app, 1, job())

    app.delete("jobs", "work", "Orphan")
    app.check_gone("jobs/work")
    app.check("orphaned", ready=1)


def days_ago(days: int) -> str:
    """A yearly schedule whose last time was that many days ago."""
    date = datetime.now(UTC) - timedelta(days=days)
    return f"0 0 {date.day} {date.month} *"


def create_cron_job(app: Workloads, name: str = "cron", **spec: Json) -> None:
    """Creates a CronJob that has missed a run."""
    template = {"metadata": {"labels": {"from": "template"}}, "spec": job(backoffLimit=0)}
    app.create("cronjobs", name, {"schedule": days_ago(20), "timeZone": "UTC", "jobTemplate": template} | spec)
    app.patch("cronjobs", f"{name}/status", status={"lastScheduleTime": timestamp(-30 * DAY)})


def run_again(app: Workloads, days: int) -> None:
    """Makes a later run due. A new schedule alone starts no past run, but any further change does."""
    app.patch("cronjobs", "cron", spec={"schedule": days_ago(days)})
    app.patch("cronjobs", "cron", metadata={"annotations": {"days": str(days)}})


def cron_job_history(app: Workloads) -> None:
    create_cron_job(app, timeZone="Asia/Tokyo", successfulJobsHistoryLimit=1, failedJobsHistoryLimit=0)
    app.check("the missed run", pending=1)
    run_again(app, 15)
    app.check("two at once", pending=2)

    app.exit(0, count=1, state="pending")
    app.check("one is kept", "lastSuccessfulTime", pending=1, succeeded=1)
    app.exit(0, state="pending")
    app.check("the older is deleted", "Deleted job", succeeded=1)
    run_again(app, 10)
    app.check("a third run", pending=1, succeeded=1)
    app.exit(1, state="pending")
    app.check("no failed Job is kept", succeeded=1)


def cron_job_forbid(app: Workloads) -> None:
    create_cron_job(app, concurrencyPolicy="Forbid")
    app.check("the first run", pending=1)
    run_again(app, 15)
    app.check("forbidden", "JobAlreadyActive", pending=1)
    app.exit(0, state="pending")
    app.check("made up for", pending=1, succeeded=1)


def cron_job_replace(app: Workloads) -> None:
    create_cron_job(app, concurrencyPolicy="Replace")
    app.check("the first run", pending=1)
    run_again(app, 15)
    app.check("replaced", pending=1, terminating=1)


def cron_job_held_back(app: Workloads) -> None:
    create_cron_job(app, "late", startingDeadlineSeconds=DAY)
    create_cron_job(app, suspend=True)
    app.create("cronjobs", "never", {"schedule": "0 3 31 4 *", "jobTemplate": {"spec": job()}})
    app.check("none runs", "InvalidSchedule")

    app.patch("cronjobs", "cron", spec={"suspend": False})
    app.check("resumed", pending=1)


def cron_job_many_missed(app: Workloads) -> None:
    """A daily run has been missed for 200 days. Its hour is as far from now as it can be."""
    hour = (datetime.now(UTC).hour + 12) % 24
    app.create("cronjobs", "cron", {"schedule": f"0 {hour} * * *", "timeZone": "UTC", "jobTemplate": {"spec": job()}})
    app.patch("cronjobs", "cron/status", status={"lastScheduleTime": timestamp(-200 * DAY)})
    app.check("only the latest runs", "TooManyMissedTimes", pending=1)


def cron_job_on_time(app: Workloads) -> None:
    """A run at the next full minute that is at least 15 seconds away."""
    due = datetime.now(UTC) + timedelta(seconds=75)
    spec = {"schedule": f"{due.minute} {due.hour} * * *", "timeZone": "UTC", "jobTemplate": {"spec": job()}}
    app.create("cronjobs", "cron", spec)
    app.check("started", pending=1)


SCENARIOS = [
    cron_job_on_time,
    cron_job_history,
    cron_job_forbid,
    cron_job_replace,
    cron_job_held_back,
    cron_job_many_missed,
    job_completions,
    job_work_queue,
    job_backoff_limit,
    job_backoff_delay,
    job_restarts,
    job_deadline,
    job_failure_policy,
    job_replacement,
    job_failed_indexes,
    job_max_failed_indexes,
    job_success_policy,
    job_elastic,
    job_suspension,
    job_ownership,
]

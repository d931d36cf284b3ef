"""The Celery application: late acknowledgement, and no results."""

from celery import Celery

from bench.queues import jobs

app = Celery()
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, task_ignore_result=True)
compute = app.task(jobs.compute)

# Fits several groups on one small host. Such a cluster does not survive the loss of that host.
node:
  spread: {hosts: ScheduleAnyway}
  resources:
    requests: {cpu: 50m, memory: 1Gi}
proxy:
  resources:
    requests: {cpu: 20m, memory: 192Mi}

# atoll_problems has the problems that color the headline of `atoll status`. A paused or finished run has none.
groups:
  - name: atoll
    rules:
      - alert: AtollCritical
        expr: atoll_problems{severity="critical"} > 0
        for: 10m # Restarts and takeovers take less.
        annotations:
          summary: "The run or a site adds nothing to the model ({{ $labels.kind }} {{ $labels.learner }})."
          description: "`atoll status RUN` shows the cause and its remedy."
      - alert: AtollWarning
        expr: atoll_problems{severity="warning"} > 0
        for: 15m
        annotations:
          summary: "The model gets worse, or the run is at risk ({{ $labels.kind }} {{ $labels.learner }})."
          description: "`atoll status RUN` shows the cause and its remedy."
      - alert: AtollSyncerDown
        # This needs one job per run. If only the standby is down, that is a warning above.
        expr: max by (job) (up{job="atoll"}) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No syncer answers. Remove the targets if their run is over."

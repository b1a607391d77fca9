groups:
  - name: atoll
    rules:
      - alert: AtollLearnerNotMerged
        expr: atoll_learner_takes_part == 0
        for: 10m
        annotations:
          summary: "No work of learner {{ $labels.learner }} reaches the model. `atoll status RUN` shows why."
      - alert: AtollNothingMerged
        # Raise the limit if the slots of your run take longer.
        expr: atoll_last_merge_age_seconds > 900
        annotations:
          summary: "Nothing has been merged for {{ $value | humanizeDuration }}. `atoll status RUN` shows each learner's state and any warnings."
      - alert: AtollWorkRefused
        expr: increase(atoll_refused_contributions_total[10m]) > 0
        annotations:
          summary: "Work of learner {{ $labels.learner }} was refused as faulty. Its training may diverge."
      - alert: AtollTapeSilent
        expr: atoll_tape_age_seconds > 300 and on (instance) sum by (instance) (atoll_learner_ready) > 0
        annotations:
          summary: "Learners train, but the syncer has written nothing for {{ $value | humanizeDuration }}. Check its disk."
      - alert: AtollSyncerDown
        expr: up{job="atoll"} == 0
        for: 2m
        annotations:
          summary: "The syncer at {{ $labels.instance }} does not answer. Remove the target if its run is over."

# The first process of a syncer's container. Its arguments are the options of `atoll syncer`.

# When Kubernetes ends the pod, let the syncer save the run first.
trap 'kill $child; wait $child; exit' TERM

run_syncer() {
  atoll syncer "$@" 2> >(tee /tmp/errors >&2) &
  child=$!
  wait $child
  status=$?
}

run_syncer "$@"
if [ "$HAS_STANDBY" = true ] && grep -q "is alive: its syncer is on" /tmp/errors; then
  run_syncer "$@" --standby   # The other pod has taken over, so the two swap roles.
fi
if [ $status != 0 ] && [ $status != 143 ]; then
  exit $status
fi

# The run is over (0) or paused (143). Stay for `kubectl cp` and `atoll rollback`; a restart would end the pause.
sleep infinity &
child=$!
wait $child

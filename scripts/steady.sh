#!/bin/sh
# Runs `make test` again and again while four other processes keep the machine busy: sh scripts/steady.sh RUNS
# Each run shuffles the tests with a new seed, which `make test SEED=N` repeats.
# Prints a line for each run and each test that failed in it. Ends with status 1 if any run failed.
set -u

runs=$1
logs=$(mktemp -d)
loops=
trap 'kill $loops; [ "$failed" != 0 ] || rm -rf "$logs"' EXIT
trap 'exit 130' INT TERM

failed=0
for _ in 1 2 3 4; do
    while :; do :; done &
    loops="$loops $!"
done

run=0
while [ "$run" -lt "$runs" ]; do
    run=$((run + 1))
    log=$logs/$run.log
    verdict=ok
    "${MAKE:-make}" test SEED=default >"$log" 2>&1 || { verdict=FAILED; failed=$((failed + 1)); }
    seed=$(sed -n 's/^Using --randomly-seed=//p' "$log" | head -n 1)
    summary=$(grep -E '^=+ .* in [0-9.]+s' "$log" | tail -n 1 | tr -d =)
    echo "run $run of $runs: $verdict, seed ${seed:-unknown},${summary:- no tests ran}"
    grep -E '^(FAILED|ERROR) ' "$log" | cut -c 1-200
done
[ "$failed" = 0 ] || { echo "$failed of $runs runs failed; their output is in $logs"; exit 1; }

#!/usr/bin/env bash
# Starts two nodes on this computer, to try a script before you rent machines:
#
#     bash two-terminals.sh python train.py
#
# Both train through a directory. Ctrl-C ends both.
set -eu
export GRADIENTMAIL_MAILBOX="${GRADIENTMAIL_MAILBOX:-$(mktemp -d)/run-1}"
printf 'Watch them in another terminal: gradientmail status %q --watch\n' "$GRADIENTMAIL_MAILBOX"

# Two processes that each use all cores would slow each other down.
cores=$(getconf _NPROCESSORS_ONLN)
export OMP_NUM_THREADS="${OMP_NUM_THREADS:-$(((cores + 1) / 2))}"

gradientmail run --resume --min-nodes 2 -- "$@" > second-node.log 2>&1 &
second=$!
trap 'kill $second 2> /dev/null || true' INT TERM # bash lets background processes ignore SIGINT
gradientmail run --resume --min-nodes 2 -- "$@"
wait "$second"

#!/usr/bin/env bash
# Trains with train.py on machines that you reach with ssh. They get this folder, your packages and the bucket's keys:
#
#     export GRADIENTMAIL_MAILBOX=s3://my-bucket/run-1
#     export AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=... AWS_REGION=...
#     bash ssh.sh gpu-1 gpu-2
#
# Run this again with other machines, and they join. Ctrl-C stops all. If you close the terminal, they continue.
set -eu
: "${GRADIENTMAIL_MAILBOX:?Set it to your bucket, with a name for this run, such as s3://my-bucket/run-1}"

exec gradientmail run --resume --no-local --on "$*" -- python3 train.py

#!/usr/bin/env bash
# Adds a Mac to a run. It trains the same script on its own GPU, and doesn't fall asleep meanwhile:
#
#     export GRADIENTMAIL_MAILBOX=s3://my-bucket/run-1
#     export AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=... AWS_REGION=...
#     bash mac.sh
set -eu
: "${GRADIENTMAIL_MAILBOX:?Set it to your bucket, with a name for this run, such as s3://my-bucket/run-1}"

exec caffeinate -i gradientmail run --resume -- python3 train.py

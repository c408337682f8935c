#!/usr/bin/env bash
# Starts train.py on machines that you reach with ssh:
#
#     export GRADIENTMAIL_MAILBOX=s3://my-bucket/run-1
#     export AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=... AWS_REGION=...
#     bash ssh.sh gpu-1 gpu-2
#
# This library must be installed there. If there is a virtual environment "venv" in your home directory, it is used.
# Run this again with other machines, and they join. To stop one: ssh gpu-1 'kill $(cat train.pid)'
set -eu
: "${GRADIENTMAIL_MAILBOX:?Set it to your bucket, with a name for this run, such as s3://my-bucket/run-1}"

for host in "$@"; do
    scp -q train.py "$host":
    # The settings go through stdin, because other users of the machine can read command lines.
    {
        for name in $(compgen -e | grep -E '^(GRADIENTMAIL|AWS|GOOGLE|AZURE|HF)_'); do
            printf 'export %s=%q\n' "$name" "${!name}"
        done
        if [ -f "${SSL_CERT_FILE:-}" ]; then # a path that doesn't exist there would break every connection
            printf 'echo %q > train-ca.pem\n' "$(cat "$SSL_CERT_FILE")"
            echo 'export SSL_CERT_FILE="$PWD/train-ca.pem"'
        fi
        cat << 'END'
: > train.log
PATH="$HOME/venv/bin:$PATH" nohup gradientmail run -- python3 train.py > train.log 2>&1 < /dev/null &
echo $! > train.pid
while kill -0 $! 2> /dev/null && ! grep -q 'To add a machine' train.log; do sleep 1; done # it checks the store
sleep 3
kill -0 $! 2> /dev/null || { cat train.log; exit 1; }
END
    } | ssh "$host" bash || { echo "$host: train.py ended at once. See above." >&2; exit 1; }
    echo "$host has started. Its output: ssh $host tail -f train.log"
done

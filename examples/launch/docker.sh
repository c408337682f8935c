#!/usr/bin/env bash
# Starts one node in a container, with the image from the Dockerfile. Run it on every machine:
#
#     export GRADIENTMAIL_MAILBOX=s3://my-bucket/run-1
#     export AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=... AWS_REGION=...
#     bash docker.sh my-training
#
# On a machine with NVIDIA GPUs: bash docker.sh --gpus all my-training
# On a spot machine of EC2, also write --network host, so that its notice reaches the container.
set -eu
: "${GRADIENTMAIL_MAILBOX:?Set it to your bucket, with a name for this run, such as s3://my-bucket/run-1}"

export GRADIENTMAIL_RESUME=1 # a container that starts after the job's end gets its model

settings=()
share_file() { # mounts the file $2, and lets the variable $1 name it
    local path
    path="$(cd "$(dirname "$2")" && pwd)/$(basename "$2")"
    settings+=(--mount "type=bind,\"source=${path//\"/\"\"}\",target=/credentials/$1,readonly" "--env=$1=/credentials/$1")
}

if [ -n "${AWS_PROFILE:-}" ]; then
    export AWS_CONFIG_FILE="${AWS_CONFIG_FILE:-$HOME/.aws/config}"
    export AWS_SHARED_CREDENTIALS_FILE="${AWS_SHARED_CREDENTIALS_FILE:-$HOME/.aws/credentials}"
fi
for name in $(compgen -e | grep -E '^(GRADIENTMAIL|AWS|GOOGLE|AZURE|HF)_|^SSL_CERT_FILE$'); do
    if [[ $name =~ _(FILE|CREDENTIALS|BUNDLE|SECRET)$ && -f ${!name} ]]; then
        share_file "$name" "${!name}"
    else
        settings+=("--env=$name")
    fi
done

# Docker kills a container 10 seconds after "docker stop", unless it is told to wait longer.
exec docker run --rm --init --stop-timeout 30 --shm-size 1g --hostname "$(hostname)" "${settings[@]}" "$@"

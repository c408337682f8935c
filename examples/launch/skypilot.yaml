# A managed spot job, on the cheapest cloud that has a machine. SkyPilot replaces the machine when it is taken away.
# It uploads this folder, with your train.py and the sources of this library. Each job is one node:
#
#     git -C PATH_OF_YOUR_CLONE archive --format=tar.gz --prefix=gradientmail/ HEAD > gradientmail.tar.gz
#     for node in 1 2 3; do
#       sky jobs launch -y -d -n node-$node --secret AWS_ACCESS_KEY_ID --secret AWS_SECRET_ACCESS_KEY skypilot.yaml
#     done
name: gradientmail

resources:
  accelerators: {L4: 1, A10G: 1, A100: 1}
  use_spot: true
  job_recovery:
    recover_on_exit_codes: [143]

envs:
  GRADIENTMAIL_MAILBOX: s3://my-bucket/run-1
  AWS_REGION: us-east-1

secrets:
  AWS_ACCESS_KEY_ID: null
  AWS_SECRET_ACCESS_KEY: null

workdir: .

# The images' own Python may be too old, so uv installs another one. SkyPilot brings uv along.
setup: |
  set -e
  export PATH="$HOME/.local/bin:$PATH"
  command -v uv || python3 -m pip install uv
  uv venv --python 3.12 --allow-existing ~/gradientmail-venv
  uv pip install --python ~/gradientmail-venv/bin/python './gradientmail.tar.gz[lightning,obstore]'

run: |
  source ~/gradientmail-venv/bin/activate
  exec gradientmail run --resume -- python train.py

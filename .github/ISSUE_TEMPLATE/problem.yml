name: Something doesn't work
description: An error, a run that doesn't merge, or a result that you didn't expect
labels: [bug]
body:
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
    validations: {required: true}
  - type: textarea
    id: script
    attributes:
      label: The part of your script that sets up the trainer
      render: python
  - type: textarea
    id: status
    attributes:
      label: Output of `gradientmail status URL` and `gradientmail doctor URL`
      description: It contains no credentials. If `gradientmail compare` finds a difference, add the file of its `--json`.
      render: text
  - type: input
    id: versions
    attributes:
      label: Versions
      description: GradientMail (`gradientmail --version`), Python, your trainer, and the store
    validations: {required: true}

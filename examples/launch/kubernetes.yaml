# Three nodes as an indexed Job. Kubernetes starts a pod again when its machine is taken away. Push the image from the
# Dockerfile to your registry, write its name below, and run:
#
#     kubectl create secret generic bucket --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#     kubectl apply -f kubernetes.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: gradientmail
spec:
  completionMode: Indexed
  completions: 3
  parallelism: 3
  backoffLimitPerIndex: 5
  podFailurePolicy:
    rules:
      - action: Ignore # doesn't count as a failure: the machine was taken away
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 30
      containers:
        - name: node
          image: registry.example.com/my-training
          env:
            - name: GRADIENTMAIL_MAILBOX
              value: s3://my-bucket/run-1
            - name: AWS_REGION
              value: us-east-1
            - name: GRADIENTMAIL_RESUME # a pod that starts after the job's end gets its model
              value: "1"
            - name: GRADIENTMAIL_GRACE # a pod on a spot machine of GKE gets only 15 seconds; elsewhere, use 25s
              value: 12s
          envFrom:
            - secretRef:
                name: bucket
          resources:
            limits:
              nvidia.com/gpu: 1

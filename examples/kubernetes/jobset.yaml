# As job.yaml, for clusters with the JobSet controller. Needs role.yaml.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train-set
spec:
  failurePolicy: {maxRestarts: 3}  # of the whole set, when the Job has reached its backoffLimit
  replicatedJobs:
    - name: node
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          completions: 3
          parallelism: 3
          successPolicy:  # the minimum of --nnodes: do not wait for a pod that comes after the end
            rules: [{succeededCount: 2}]
          backoffLimit: 100  # lost and drained pods count
          template:
            metadata:
              labels: {app: train-set}
            spec:
              serviceAccountName: rdzv
              restartPolicy: Never  # a launcher that fails or is drained gets a new pod
              terminationGracePeriodSeconds: 30
              shareProcessNamespace: true  # as process 1, torchrun would ignore a SIGTERM while it starts
              securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
              containers:
                - name: train
                  image: IMAGE
                  command:  # no shell: SIGTERM must reach torchrun
                    - torchrun
                    - --nnodes=2:3
                    - --nproc-per-node=1
                    - --max-restarts=100
                    - --rdzv-backend=k8s
                    - --rdzv-id=$(JOBSET_NAME)
                    - train.py
                  env:
                    - name: JOBSET_NAME
                      valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}}
                    # With these two, the run's Leases are deleted with the Job.
                    - name: JOB_NAME
                      valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
                    - name: JOB_UID
                      valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
                    - {name: RDZV_BOOTSTRAP_PORTS, value: 29500-29509}
                    - {name: RDZV_LEAVE_NOTICE, value: 25s}  # remove it if your program does not call worker.saved()
                    - {name: RDZV_STALL_TIMEOUT, value: 5m}  # instead of a liveness probe
                    - {name: RDZV_REGROUP_TIMEOUT, value: 0s}  # go on at once: a new pod takes many seconds
                  readinessProbe:  # ready while it trains: the disruption budget counts ready pods
                    exec:
                      command: [sh, -c, 'find "${TMPDIR:-/tmp}/checkpoint.pt" -mmin -2 | grep -q .']
                  resources:
                    requests: {cpu: 500m, memory: 1Gi}
                  securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: train-set
spec:
  minAvailable: 2  # the minimum of --nnodes
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: train-set}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: train-set
spec:
  podSelector:
    matchLabels: {app: train-set}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: train-set}
      ports:
        - {port: 29500, endPort: 29509}  # bootstrap_ports
        - {port: 32768, endPort: 60999}  # Gloo and NCCL listen on any port of net.ipv4.ip_local_port_range

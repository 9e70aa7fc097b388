# A runtime for Kubeflow Trainer v2, and a job that uses it. Needs role.yaml and claim.yaml.
# Trainer sets PET_NNODES to numNodes, so the pods wait until a lost one is replaced. To go on without it, add
# --nnodes=2:3 to the command.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: torch-rdzv
  labels: {trainer.kubeflow.org/framework: torch}
spec:
  mlPolicy: {numNodes: 1, torch: {}}
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              successPolicy:  # status 0 says that the whole run has succeeded: a later pod must not train again
                rules: [{succeededCount: 1}]
              backoffLimit: 100  # each replaced pod counts, unless it was preempted or evicted
              podFailurePolicy:  # any other error status replaces the pod, such as 75 after an accident of its launcher
                rules:
                  - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}  # preempted or evicted
                  - {action: FailJob, onExitCodes: {operator: In, values: [1, 2, 70, 71]}}  # failed, wrong flag, no progress, closed
              template:
                metadata:
                  labels: {app: torch-rdzv}
                spec:
                  serviceAccountName: rdzv
                  restartPolicy: Never  # a launcher that is killed or drained, or has an accident, gets a new pod
                  terminationGracePeriodSeconds: 30
                  shareProcessNamespace: true  # as process 1, torchrun would ignore a SIGTERM while it starts
                  securityContext: {runAsNonRoot: true, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
                  volumes:
                    - {name: shm, emptyDir: {medium: Memory}}  # NCCL and DataLoader need more than a container's 64 MB
                    - {name: checkpoints, persistentVolumeClaim: {claimName: checkpoints}}
                  containers:
                    - name: node
                      image: IMAGE
                      command:  # no shell: SIGTERM must reach torchrun
                        - torchrun
                        - --tee=2  # lets torchrun see a GPU fault in NCCL's log
                        - train.py
                      args: [--checkpoint=/checkpoints/train.pt]
                      env:
                        - {name: PET_RDZV_BACKEND, value: k8s}
                        - name: PET_RDZV_ID
                          valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}}
                        - {name: PET_MAX_RESTARTS, value: "100"}
                        # With these two, the run's Leases are deleted with the Job.
                        - name: JOB_NAME
                          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
                        - name: JOB_UID
                          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
                        - {name: RDZV_BOOTSTRAP_PORTS, value: 29500-29509}
                        - {name: RDZV_LEAVE_NOTICE, value: 25s}
                        # These timeouts end a hang, instead of a liveness probe.
                        # hang_timeout is refused if TORCH_FR_BUFFER_SIZE or TORCH_NCCL_TRACE_BUFFER_SIZE is 0.
                        - {name: RDZV_HANG_TIMEOUT, value: 5m}
                        - {name: RDZV_STALL_TIMEOUT, value: 1h}  # also for a healthy job without collectives or reported steps
                        - {name: RDZV_MAX_ROUNDS_WITHOUT_PROGRESS, value: "5"}
                        - {name: RDZV_READY_FILE, value: /dev/shm/rdzv-ready}
                        # To drain a pod that keeps failing, replace that limit of rounds with RDZV_DRAIN_BAD_NODES=true.
                        # Cordon the Node of any drained pod, because its replacement may return there.
                      readinessProbe:  # members and spares are ready
                        exec: {command: [test, -e, /dev/shm/rdzv-ready]}
                      volumeMounts:
                        - {name: shm, mountPath: /dev/shm}
                        - {name: checkpoints, mountPath: /checkpoints}
                      resources:
                        requests: {cpu: 500m, memory: 1Gi}
                      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train-kubeflow
spec:
  runtimeRef: {name: torch-rdzv, kind: TrainingRuntime}
  trainer: {numNodes: 3, numProcPerNode: 1}

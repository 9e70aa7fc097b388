# The volume for the checkpoints, which all pods share. It has a file of its own, so that it outlives a deleted Job.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: checkpoints
spec:
  accessModes: [ReadWriteMany]  # if your default storage class lacks this mode, add a storageClassName
  resources:
    requests: {storage: 1Gi}

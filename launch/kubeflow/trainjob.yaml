# A job for runtime.yaml, with a script that lies on the volume of the runs:
#
#   kubectl apply -f launch/kubeflow/trainjob.yaml
#
# Options of torchrun may stand before the script: --nnodes=2:3 lets an unedited one with DDP or FSDP continue with two pods.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: my-job
spec:
  runtimeRef:
    name: elaswave
  trainer:
    numNodes: 3
    numProcPerNode: 1
    resourcesPerNode:
      requests: {cpu: "4"}
      limits: {nvidia.com/gpu: "1", memory: 32Gi} # a GPU for each process; remove it to train on CPUs
    command: [torchrun, train.py]

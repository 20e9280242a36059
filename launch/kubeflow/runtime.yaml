# ElasWave as a runtime of Kubeflow Trainer v2: a TrainJob that runs `torchrun train.py` survives failed pods. Build
# docker/Dockerfile, push it to your registry, and set each `image` below; any image with elaswave will do.
#
#   kubectl apply -f launch/kubeflow/runtime.yaml
#
# Each namespace that uses it needs a secret and storage that all pods see:
#
#   kubectl create secret generic elaswave --from-literal=secret="$(head -c 32 /dev/urandom | base64)"
#   kubectl apply -f launch/kubernetes/runs.yaml
#
# torchrun reads its options from the variables PET_*. The Trainer adds PET_NNODES and PET_NPROC_PER_NODE.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: ClusterTrainingRuntime
metadata:
  name: elaswave
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: 1
    torch: {}
  template:
    spec:
      network:
        enableDNSHostnames: true
        publishNotReadyAddresses: true # nodes find each other before any of them is ready
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:
              completionMode: Indexed
              backoffLimitPerIndex: 3 # a pod that fails is replaced alone; its fourth failure, as from a typo,
              maxFailedIndexes: 0 # fails the job and frees all GPUs
              podFailurePolicy: # these don't count: evictions, failed machines, and too few pods for an unedited script
                rules:
                  - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
                  - {action: Ignore, onExitCodes: {operator: In, values: [69, 143]}}
              template:
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 60 # to finish the step and save it; keep notice_s below equal to it
                  tolerations: # the pods of a failed machine are evicted after this time
                    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                  securityContext:
                    fsGroup: 1000 # the image's user, who has to write to the volume of the runs
                    fsGroupChangePolicy: OnRootMismatch # or each new pod waits until all checkpoints have been given to that group
                  initContainers: # most CSI drivers ignore fsGroup for a volume that several machines share
                    - name: open-runs
                      image: registry.example/elaswave:0.7.0
                      imagePullPolicy: IfNotPresent
                      securityContext: {runAsUser: 0}
                      command: [sh, -c, "chgrp 1000 /runs && chmod g+rwxs /runs || echo the storage must let user 1000 write"]
                      volumeMounts:
                        - {name: runs, mountPath: /runs}
                  containers:
                    - name: node
                      image: registry.example/elaswave:0.7.0
                      imagePullPolicy: IfNotPresent
                      workingDir: /runs # what the script saves is seen by all pods
                      env:
                        - name: JOB # the name of the TrainJob
                          valueFrom:
                            fieldRef:
                              fieldPath: metadata.labels['jobset.sigs.k8s.io/jobset-name']
                        - {name: PET_RDZV_BACKEND, value: elaswave}
                        - name: PET_RDZV_ENDPOINT # any of these can lead the job; those that don't exist do no harm
                          value: $(JOB)-node-0-0.$(JOB):29400,$(JOB)-node-0-1.$(JOB):29400,$(JOB)-node-0-2.$(JOB):29400
                        - {name: PET_RDZV_ID, value: $(JOB)}
                        # leave_status: an evicted pod that exits with 0 would count as complete, and not be replaced
                        # wait_for_workers_s: a new pod may wait for a machine and its image
                        - {name: PET_RDZV_CONF, value: "leave_status=143,notice_s=60,wait_for_workers_s=900"}
                        - {name: PET_MAX_RESTARTS, value: "1000"}
                        - {name: ELASWAVE_RUNS, value: /runs}
                        # a job that was suspended resumes; these hold where the script has not chosen itself
                        - {name: ELASWAVE_CHECKPOINT_EVERY_STEPS, value: "1000"}
                        - {name: ELASWAVE_CHECKPOINT_RESUME, value: auto}
                        - name: ELASWAVE_SECRET
                          valueFrom:
                            secretKeyRef: {name: elaswave, key: secret}
                      volumeMounts:
                        - {name: runs, mountPath: /runs}
                        - {name: shared-memory, mountPath: /dev/shm}
                  volumes:
                    - name: runs
                      persistentVolumeClaim: {claimName: elaswave-runs}
                    - name: shared-memory
                      emptyDir: {medium: Memory}

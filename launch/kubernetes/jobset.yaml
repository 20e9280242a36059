# A training job on Kubernetes: one pod per worker, of which each is replaced alone. Needs Kubernetes 1.29 and JobSet
# (jobset.sigs.k8s.io). Build docker/Dockerfile, push it to your registry, and set each `image` here and in monitor.yaml.
#
#   kubectl create secret generic elaswave --from-literal=secret="$(head -c 32 /dev/urandom | base64)"
#   kubectl create configmap elaswave --from-file=train.py
#   kubectl apply -f launch/kubernetes/
#
# Put your script's arguments after /job/train.py below. For a config, make the map with
# --from-file=train.toml=configs/train/gpt_tiny.toml, and write -m, elaswave.train, --config=/job/train.toml there.
#
# More workers while it runs: apply a second JobSet with the same seeds and --rdzv-id, or, with JobSet's feature gate
# ElasticJobSet, raise `parallelism` and `completions` together.
#
# Pods may change their addresses, as nodes look up names at each connection. Snapshots are kept on other machines,
# however many pods a machine has.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: elaswave
spec:
  network:
    enableDNSHostnames: true
    subdomain: elaswave
    publishNotReadyAddresses: true # workers find each other before any of them is ready
  successPolicy:
    operator: All
  replicatedJobs:
    - name: worker
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          parallelism: 8
          completions: 8
          backoffLimitPerIndex: 3 # a pod that fails is replaced alone; its fourth failure, as from an error of the script,
          maxFailedIndexes: 0 # fails the job and frees all GPUs
          podFailurePolicy: # these don't count: evictions, failed machines, and too few pods for an unedited script
            rules:
              - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
              - {action: Ignore, onExitCodes: {operator: In, values: [69, 143]}}
          template:
            metadata:
              labels:
                app: elaswave
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 60 # to finish the step and save it; keep notice_s below equal to it
              tolerations: # the pods of a failed machine are evicted after this time, not after 5 minutes
                - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
              affinity:
                podAntiAffinity: # in-memory snapshots of a worker's state are kept on other nodes
                  preferredDuringSchedulingIgnoredDuringExecution:
                    - weight: 100
                      podAffinityTerm:
                        topologyKey: kubernetes.io/hostname
                        labelSelector:
                          matchLabels:
                            app: elaswave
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
                - name: worker
                  image: registry.example/elaswave:0.7.0
                  imagePullPolicy: IfNotPresent
                  args:
                    - --rdzv-backend=elaswave
                    # any of these can lead the job; the others take over
                    - --rdzv-endpoint=elaswave-worker-0-0.elaswave:29400,elaswave-worker-0-1.elaswave:29400,elaswave-worker-0-2.elaswave:29400
                    - --rdzv-id=elaswave
                    # leave_status: an evicted pod that exits with 0 would count as complete, and not be replaced
                    # wait_for_workers_s: a new pod may wait for a machine and its image
                    - --rdzv-conf=leave_status=143,notice_s=60,wait_for_workers_s=900,min_workers=2
                    # the job begins with this many pods; an unedited script with DDP or FSDP never runs with fewer
                    - --nnodes=8:4096
                    - --nproc-per-node=1
                    - --max-restarts=1000
                    - /job/train.py
                  workingDir: /runs # what the script saves is seen by all pods
                  env:
                    - name: ELASWAVE_SECRET
                      valueFrom:
                        secretKeyRef:
                          name: elaswave
                          key: secret
                    - name: ELASWAVE_RUNS
                      value: /runs
                    # a job whose pods have all failed resumes; these hold where the script has not chosen itself
                    - {name: ELASWAVE_CHECKPOINT_EVERY_STEPS, value: "1000"}
                    - {name: ELASWAVE_CHECKPOINT_RESUME, value: auto}
                  ports:
                    - name: control
                      containerPort: 29400
                  resources:
                    requests:
                      cpu: "4"
                    limits:
                      nvidia.com/gpu: 1 # remove this line to train on CPUs
                      memory: 32Gi # for the worker, its hot standby, in-memory snapshots and /dev/shm
                  volumeMounts:
                    - name: job
                      mountPath: /job
                      readOnly: true
                    - name: runs
                      mountPath: /runs
                    - name: shared-memory
                      mountPath: /dev/shm
              volumes:
                - name: job
                  configMap:
                    name: elaswave
                - name: runs
                  persistentVolumeClaim:
                    claimName: elaswave-runs
                - name: shared-memory
                  emptyDir:
                    medium: Memory

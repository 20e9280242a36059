# A training job on Kubernetes: one pod per worker, of which each is restarted alone. Needs JobSet (jobset.sigs.k8s.io).
#
#   kubectl create secret generic elaswave --from-literal=secret="$(head -c 32 /dev/urandom | base64)"
#   kubectl create configmap elaswave --from-file=train.py
#   kubectl apply -f launch/kubernetes/
#
# Put your script's arguments behind /job/train.py below. For a config, make the map with
# --from-file=train.toml=configs/train/gpt_tiny.toml, and write -m, elaswave.train, --config=/job/train.toml there.
#
# More workers while it runs: raise `replicas` below where JobSet allows it, or apply a second JobSet that names the
# same seeds and --rdzv-id.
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
      replicas: 8
      template:
        spec:
          parallelism: 1
          completions: 1
          backoffLimit: 1000 # a pod that dies is started again, the others stay
          template:
            metadata:
              labels:
                app: elaswave
            spec:
              restartPolicy: OnFailure
              terminationGracePeriodSeconds: 60 # SIGTERM is a planned leave: the step is finished first
              tolerations: # of a dead machine, whose pods are started elsewhere after this time and not after 5 minutes
                - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
              affinity:
                podAntiAffinity: # copies of a worker's state are kept on other nodes
                  preferredDuringSchedulingIgnoredDuringExecution:
                    - weight: 100
                      podAffinityTerm:
                        topologyKey: kubernetes.io/hostname
                        labelSelector:
                          matchLabels:
                            app: elaswave
              securityContext:
                fsGroup: 1000 # the image's user, who has to write to the volume of the runs
              containers:
                - name: worker
                  image: elaswave:latest # made by docker/Dockerfile
                  args:
                    - --rdzv-backend=elaswave
                    # any of these can lead the job; the others take over
                    - --rdzv-endpoint=elaswave-worker-0-0.elaswave:29400,elaswave-worker-1-0.elaswave:29400,elaswave-worker-2-0.elaswave:29400
                    - --rdzv-id=elaswave
                    # a pod that is evicted from its machine must not end with 0: its Job would be complete, and start no other
                    - --rdzv-conf=leave_status=143,min_workers=2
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
                    # a job whose pods were all lost goes on; these hold where the script has not chosen itself
                    - {name: ELASWAVE_CHECKPOINT_EVERY_STEPS, value: "1000"}
                    - {name: ELASWAVE_CHECKPOINT_RESUME, value: auto}
                  ports:
                    - name: control
                      containerPort: 29400
                  resources:
                    requests:
                      cpu: "2"
                      memory: 4Gi
                    limits:
                      memory: 4Gi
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
                    sizeLimit: 2Gi

# Eight workers on four hosts, on one machine:
#
#   export ELASWAVE_SECRET=$(head -c 32 /dev/urandom | base64)
#   docker compose -f docker/compose.yaml up --build
#   docker/kill.sh                 # ends one worker, or with an argument such as host2 a whole host, with SIGKILL
#
# That trains a config. A script of yours, in the folder SCRIPTS, with its arguments:
#
#   SCRIPTS=$PWD TRAIN="/scripts/train.py --epochs 3" docker compose -f docker/compose.yaml up
#
# NODES=2:64 lets an unedited script with DDP or FSDP continue with two hosts. The live page is at http://localhost:9400.
# To add a host, add a service. After the machine restarts, the job stays down until you run `docker compose up`.
#
# It trains on CPUs. With eight GPUs and NVIDIA's container toolkit, give each host two of its own:
#
#   deploy: {resources: {reservations: {devices: [{driver: nvidia, capabilities: [gpu], device_ids: ["0", "1"]}]}}}
name: elaswave

x-host: &host
  image: elaswave
  pull_policy: never # host1 builds it; several builds of one tag can fail with "already exists"
  environment:
    ELASWAVE_SECRET: ${ELASWAVE_SECRET:?set it to a random text of 16 characters or more}
    # after `docker compose stop` and `up` the job resumes; these hold where the script has not chosen itself
    ELASWAVE_CHECKPOINT_EVERY_STEPS: "100"
    ELASWAVE_CHECKPOINT_RESUME: auto
  command: >-
    --rdzv-backend=elaswave --rdzv-endpoint=host1:29400,host2:29400,host3:29400 --rdzv-id=compose
    --rdzv-conf=notice_s=60 --nnodes=${NODES:-4:64} --nproc-per-node=2 --max-restarts=1000
    ${TRAIN:--m elaswave.train --config=configs/train/gpt_tiny.toml --training.steps=1000 --elasticity.min_workers=2}
  working_dir: /runs # what the script saves is seen by all hosts
  volumes:
    - runs:/runs
    - ${SCRIPTS:-.}:/scripts:ro
  shm_size: 1gb
  stop_signal: SIGTERM
  stop_grace_period: 60s # keep notice_s above equal to it
  restart: on-failure # a host that dies by itself comes back; one that docker stops or kills waits for `up`

services:
  host1:
    <<: *host
    hostname: host1
    build:
      context: ..
      dockerfile: docker/Dockerfile
  host2:
    <<: *host
    hostname: host2
  host3:
    <<: *host
    hostname: host3
  host4:
    <<: *host
    hostname: host4
  monitor:
    <<: *host
    entrypoint: [elaswave, serve, /runs/latest, --patient]
    command: ["--listen=0.0.0.0:9400"]
    ports:
      - "127.0.0.1:9400:9400"

volumes:
  runs:

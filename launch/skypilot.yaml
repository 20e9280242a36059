# A managed job of SkyPilot on spot machines. At the cloud's notice to any machine, all save the step; SkyPilot finds new
# machines, and the job resumes from there. Launch it from the folder of your script:
#
#   export ELASWAVE_SECRET=$(head -c 32 /dev/urandom | base64)
#   sky jobs launch launch/skypilot.yaml --secret ELASWAVE_SECRET \
#       --env TRAIN="train.py --epochs 3" --env ELASWAVE_CHECKPOINT_FOLDER=s3://bucket/my-job
#
# That folder needs a copy of ElasWave's source in elaswave-source/, and a requirements.txt with the line
# ./elaswave-source[remote], the package for the store, such as s3fs, and what the script imports.
# A script that saves snapshots of its own must put them into a bucket, too: add it under file_mounts.
# Each machine has its own run folder.
name: elaswave

num_nodes: 2
resources:
  accelerators: L4:1
  use_spot: true
  job_recovery:
    recover_on_exit_codes: [143, 69] # stopped at a notice; too few machines are left for an unedited script

workdir: .

envs:
  TRAIN: train.py # or: -m elaswave.train --config CONFIG
  ELASWAVE_CHECKPOINT_FOLDER: null # must be given
  ELASWAVE_CHECKPOINT_EVERY_STEPS: "1000"
  ELASWAVE_CHECKPOINT_RESUME: auto
  METADATA_URL: http://169.254.169.254 # where the machine asks for its notice
secrets:
  ELASWAVE_SECRET: null # must be given

setup: |
  export PATH=~/.local/bin:$PATH # where SkyPilot has put uv
  uv venv --python 3.15 --allow-existing ~/training
  uv pip install --python ~/training --requirements requirements.txt

run: |
  seeds=$(head -n 3 <<< "$SKYPILOT_NODE_IPS" | sed 's/$/:29400/' | paste -sd,)
  # other clouds give no notice, or SIGTERM
  cloud=$(sed -nE 's/.*"cloud": "(AWS|GCP|Azure)".*/\L\1/p' <<< "$SKYPILOT_CLUSTER_INFO")
  read -ra program <<< "$TRAIN"
  export PATH=~/training/bin:$PATH
  # stop_together: SkyPilot replaces all machines when one fails
  exec torchrun --rdzv-backend=elaswave --rdzv-endpoint="$seeds" --rdzv-id="$SKYPILOT_TASK_ID" \
    --rdzv-conf="stop_together=true,${cloud:+spot_cloud=$cloud,}metadata_url=$METADATA_URL" \
    --nnodes="$SKYPILOT_NUM_NODES" --nproc-per-node="$((SKYPILOT_NUM_GPUS_PER_NODE > 0 ? SKYPILOT_NUM_GPUS_PER_NODE : 1))" \
    --max-restarts=1000 "${program[@]}"

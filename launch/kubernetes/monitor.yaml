# The live page and the metrics of the newest run, from the volume of the runs: they outlive every worker, and Prometheus
# finds each number once.
#
#   kubectl port-forward service/elaswave-monitor 9400 and open http://localhost:9400
apiVersion: apps/v1
kind: Deployment
metadata:
  name: elaswave-monitor
spec:
  selector:
    matchLabels:
      app: elaswave-monitor
  template:
    metadata:
      labels:
        app: elaswave-monitor
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9400"
    spec:
      securityContext:
        fsGroup: 1000 # the image's user
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: monitor
          image: registry.example/elaswave:0.7.0 # as in jobset.yaml
          imagePullPolicy: IfNotPresent
          command: ["elaswave", "serve", "/runs/latest", "--patient", "--listen=0.0.0.0:9400"]
          ports:
            - name: monitor
              containerPort: 9400
          volumeMounts:
            - name: runs
              mountPath: /runs
              readOnly: true
      volumes:
        - name: runs
          persistentVolumeClaim:
            claimName: elaswave-runs

# An image with Atoll, PyTorch and your script: see the Dockerfile beside this file.
image: registry.example.org/train:latest

steps: 100000                # length of the run
syncerOptions: []            # more options of `atoll syncer`, such as [--set, merge=average]
syncerResources:
  requests: {cpu: "4", memory: 16Gi}
disk: 100Gi                  # for the run's directory: about fifteen times the model in fp32
bucket:                      # with a URL, the run lives there instead, and the syncer can come back on any node
  url: ""                    # such as s3://BUCKET/first
  secret: ""                 # a Secret with variables such as AWS_ACCESS_KEY_ID; empty for the node's own role

learners: 4                  # change it with `helm upgrade` at any time
command: [torchrun, --nproc-per-node=8, train.py]
learnerResources:
  limits: {nvidia.com/gpu: 8}
lowPriority: false           # true: learners use only spare capacity, and give way to any other pod

ingress:                     # with a host, learners outside the cluster can join at https://HOST/RELEASE
  host: ""
  className: ""
  tlsSecret: ""              # the host's certificate; empty for the controller's default
  annotations: {}

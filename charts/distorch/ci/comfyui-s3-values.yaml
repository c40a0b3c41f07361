# ComfyUI's API on three coordinators that share a bucket.
coordinator: {replicas: 3}
backup: {enabled: true, results: true}
comfyui:
  enabled: true
  image: registry.example.com/studio/comfyui:0.50
  allow: [10.0.0.0/8]
  pictures: 2TB
  s3: {bucket: farm, endpoint: "https://s3.example.com", prefix: studio, region: eu-west-1, secret: farm-keys, caSecret: s3-ca}

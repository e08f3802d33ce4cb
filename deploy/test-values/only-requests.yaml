resources: {requests: {memory: 1.5Gi}}
readReplicas: {count: 1, resources: {requests: {cpu: 1, memory: 64Mi}}}

# Each limit is below the default request.
resources: {limits: {cpu: 100m, memory: 256Mi}}
readReplicas: {count: 1, resources: {limits: {cpu: null, memory: 200Mi}}}
scaleDownHook: {resources: {limits: {cpu: 5m, memory: 20Mi}}}
backup: {claim: backups, resources: {limits: {memory: 32Mi}}}
recorder: {enabled: true, resources: {limits: {cpu: 50m, memory: 128Mi}}}

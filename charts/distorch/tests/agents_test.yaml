suite: kinds of node
templates: [templates/agents.yaml]
release: {name: art, namespace: studio}
capabilities: {majorVersion: 1, minorVersion: 34}
tests:
  - it: makes a DaemonSet for each kind
    set:
      agents.cpu.memory: 16Gi
      agents.big: {memory: 200Gi, nodeSelector: {ram: large}}
    asserts:
      - hasDocuments: {count: 2}
      - equal: {path: metadata.name, value: art-agent-big}
        documentIndex: 0
      - equal: {path: metadata.name, value: art-agent-cpu}
        documentIndex: 1
      - equal: {path: "spec.template.spec.containers[0].resources.limits.memory", value: 16Gi}
        documentIndex: 1
  - it: copies models in the background only on request
    set:
      agents.a.memory: 16Gi
      agents.b: {memory: 16Gi, nodeSelector: {disk: large}, env: {DISTORCH_MODELS_BACKGROUND_COPIES: "true"}}
    asserts:
      - contains: {path: "spec.template.spec.containers[0].env", content: {name: DISTORCH_MODELS_BACKGROUND_COPIES, value: "false"}}
        documentIndex: 0
      - notContains: {path: "spec.template.spec.containers[0].env", content: {name: DISTORCH_MODELS_BACKGROUND_COPIES, value: "false"}}
        documentIndex: 1
  - it: never pauses by itself
    set: {agents.a.memory: 16Gi}
    asserts:
      - contains: {path: "spec.template.spec.containers[0].env", content: {name: DISTORCH_AGENT_AUTO_PAUSE, value: "false"}}
      - contains: {path: "spec.template.spec.containers[0].env", content: {name: DISTORCH_AGENT_UNLOAD_COMFYUI, value: "false"}}
        documentIndex: 0
  - it: asks the device plugin for GPUs
    set:
      agents.gpu: {memory: 64Gi, gpu: {vendor: nvidia, count: 8}}
    asserts:
      - equal: {path: 'spec.template.spec.containers[0].resources.limits["nvidia.com/gpu"]', value: 8}
      - equal: {path: "spec.template.spec.initContainers[0].args", value: [install-into, /opt/distorch]}
      - notExists: {path: spec.template.spec.runtimeClassName}
  - it: sees all GPUs by a runtime class
    set:
      agents.gpu: {memory: 64Gi, gpu: {vendor: nvidia, access: runtimeClass}}
    asserts:
      - equal: {path: spec.template.spec.runtimeClassName, value: nvidia}
      - notExists: {path: 'spec.template.spec.containers[0].resources.limits["nvidia.com/gpu"]'}
      - contains: {path: "spec.template.spec.containers[0].env", content: {name: NVIDIA_VISIBLE_DEVICES, value: all}}
  - it: claims GPUs
    set:
      agents.gpu: {memory: 64Gi, gpu: {vendor: nvidia, access: dra, count: 2}}
    asserts:
      - hasDocuments: {count: 2}
      - equal: {path: "spec.template.spec.resourceClaims[0].resourceClaimTemplateName", value: art-agent-gpu}
        documentIndex: 0
      - equal: {path: "spec.spec.devices.requests[0].exactly.count", value: 2}
        documentIndex: 1

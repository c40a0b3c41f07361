// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package chart

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	chart "helm.sh/helm/v4/pkg/chart/v2"
	chartutil "helm.sh/helm/v4/pkg/chart/v2/util"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"sigs.k8s.io/yaml"
)

const component = "app.kubernetes.io/component"

// renderPods returns the pods of a release by their component.
func renderPods(t *testing.T, r Release, c *chart.Chart, values string) map[string]*corev1.PodTemplateSpec {
	t.Helper()
	files, err := r.Render(c, parse(t, values))
	if err != nil {
		t.Fatalf("%s: %v", values, err)
	}
	objects, err := Objects(files)
	if err != nil {
		t.Fatalf("%s: %v", values, err)
	}
	pods := map[string]*corev1.PodTemplateSpec{}
	for _, object := range objects {
		if p := pod(object); p != nil {
			pods[p.Labels[component]] = p
		}
	}
	return pods
}

// workloads maps a component to values with a gap for its keys.
var workloads = map[string]string{
	"coordinator": "coordinator: {%s}",
	"agent":       "agents: {a: {memory: 8Gi, %s}}",
	"comfyui":     "comfyui: {enabled: true, image: x, %s}",
}

func renderWorkload(t *testing.T, name, keys string) *corev1.PodTemplateSpec {
	t.Helper()
	return renderPods(t, cluster, load(t), fmt.Sprintf(workloads[name], keys))[name]
}

// checkYAML compares a value with its YAML.
func checkYAML(t *testing.T, about string, got any, want string) {
	t.Helper()
	var parsed any
	if err := yaml.Unmarshal([]byte(want), &parsed); err != nil {
		t.Fatal(err)
	}
	gotText, _ := yaml.Marshal(got)
	wantText, _ := yaml.Marshal(parsed)
	if string(gotText) != string(wantText) {
		t.Errorf("%s:\n%s\nwant\n%s", about, gotText, wantText)
	}
}

func TestAgentsGetTheSettingsOfDirectJobs(t *testing.T) {
	pack := "https://example.com/me/a@" + strings.Repeat("c", 40) + ";lib/b=https://example.com/me/b@" + strings.Repeat("b", 40)
	values := "agents: {a: {memory: 8Gi, gpu: {vendor: amd}, directJobs: {allNodes: true, clients: [den, attic], comfyui: 0.50.0, packs: ['" + pack + "']}}}"
	var got []string
	for _, pod := range renderPods(t, cluster, load(t), values) {
		for _, variable := range pod.Spec.Containers[0].Env {
			if name, ok := strings.CutPrefix(variable.Name, "DISTORCH_AGENT_DIRECT_JOBS_"); ok {
				got = append(got, name+"="+variable.Value)
			}
		}
	}
	if want := "CLIENTS=den,attic COMFYUI=0.50.0 PACKS=" + pack + " ALL_NODES=true"; strings.Join(got, " ") != want {
		t.Errorf("got %q, want %s", got, want)
	}
}

func TestRuntimeClassWithEveryAccess(t *testing.T) {
	for _, name := range []string{"agent", "comfyui"} {
		for _, access := range []string{"devicePlugin", "dra", "runtimeClass"} {
			p := renderWorkload(t, name, "gpu: {vendor: nvidia, runtimeClass: k3s, access: "+access+"}")
			main := p.Spec.Containers[0]
			_, hasLimit := main.Resources.Limits["nvidia.com/gpu"]
			got := map[string]bool{
				"devicePlugin": hasLimit,
				"dra":          len(main.Resources.Claims) == 1 && len(p.Spec.ResourceClaims) == 1,
				"runtimeClass": slices.ContainsFunc(main.Env, func(e corev1.EnvVar) bool { return e.Name == "NVIDIA_VISIBLE_DEVICES" }),
			}
			for other, has := range got {
				if has != (other == access) {
					t.Errorf("%s with access %s gets its GPUs by %v", name, access, got)
				}
			}
			checkYAML(t, name+" "+access, p.Spec.RuntimeClassName, "k3s")
		}
		checkYAML(t, name+" by default", renderWorkload(t, name, "gpu: {vendor: nvidia}").Spec.RuntimeClassName, "null")
	}
}

func TestDefaultResourcesYield(t *testing.T) {
	for _, tc := range []struct{ name, resources, want string }{
		{"coordinator", "{limits: {cpu: 0.1, memory: 256Mi}}", "{requests: {cpu: 100m, memory: 256Mi}, limits: {cpu: 100m, memory: 256Mi}}"},
		{"coordinator", "{requests: {memory: 8Gi}}", "{requests: {cpu: 250m, memory: 8Gi}, limits: {memory: 8Gi}}"},
		{"coordinator", "{limits: {cpu: 2, memory: 1000000000}}", "{requests: {cpu: 250m, memory: 512Mi}, limits: {cpu: '2', memory: 1G}}"},
		{"coordinator", "{limits: {memory: null}}", "{requests: {cpu: 250m, memory: 512Mi}}"},
		{"coordinator", "null", "{}"},
		{"agent", "{limits: {cpu: 500m}}", "{requests: {cpu: 500m, memory: 8Gi}, limits: {cpu: 500m, memory: 8Gi}}"},
		{"agent", "{requests: {rdma/ib: 1, hugepages-2Mi: 1Gi}}", "{requests: {cpu: '1', memory: 8Gi, rdma/ib: '1', hugepages-2Mi: 1Gi}, limits: {memory: 8Gi, rdma/ib: '1', hugepages-2Mi: 1Gi}}"},
		{"comfyui", "{limits: {cpu: 500m, memory: 8G}}", "{requests: {cpu: 500m, memory: 8G}, limits: {cpu: 500m, memory: 8G}}"},
	} {
		checkYAML(t, tc.name+" "+tc.resources, renderWorkload(t, tc.name, "resources: "+tc.resources).Spec.Containers[0].Resources, tc.want)
	}
}

func TestInvalidPodsAreRefused(t *testing.T) {
	c := load(t)
	for keys, want := range map[string]string{
		"resources: {requests: {cpu: 3}, limits: {cpu: 2500m}}":                                     ".resources.requests.cpu: 3 is more than the limit, 2500m",
		"resources: {requests: {a.b/c: 1}, limits: {a.b/c: 2}}":                                     "the request for a.b/c, 1, must equal its limit, 2",
		"resources: {limits: {a.b/c: 0.5}}":                                                         "/resources/limits/a.b~1c",
		"resources: {requests: {memory: 8GB}}":                                                      "/resources/requests/memory",
		"resources: {requests: {gpu: 1}}":                                                           "'gpu'",
		"resources: {claims: [{name: nic}]}":                                                        "the pod has no resource claim nic",
		"podLabels: {app.kubernetes.io/name: mine}":                                                 ".podLabels: the chart selects its pods by the label app.kubernetes.io/name",
		"podLabels: {owner: two words}":                                                             "/podLabels/owner",
		"nodeSelector: {'two words': a}":                                                            "'two words'",
		"securityContext: {privileged: true}":                                                       "add allowPrivilegeEscalation: true",
		"securityContext: {capabilities: {add: [CAP_SYS_ADMIN]}}":                                   "add allowPrivilegeEscalation: true",
		"securityContext: {runAsUser: 0}":                                                           "add runAsNonRoot: false",
		"podSecurityContext: {runAsUser: 0}":                                                        "add runAsNonRoot: false",
		"initContainers: [{name: chown, image: x, securityContext: {runAsUser: 0}}]":                "container chown has runAsUser: 0",
		"extraContainers: [{name: a, image: x, resources: {requests: {cpu: 2}, limits: {cpu: 1}}}]": ".extraContainers[0].resources.requests.cpu: 2 is more than the limit, 1",
		"extraContainers: [{name: a, image: x, resources: {limits: {memory: 1GB}}}]":                "/extraContainers/0/resources/limits/memory",
		"priorityClassName: High":                                                                   "/priorityClassName",
		"tolerations: [{key: a, operator: Exists, value: b}]":                                       "/tolerations/0/value",
		"tolerations: [{effect: NoSchedule}]":                                                       "missing property 'key'",
		"env: {A: {valueFrom: {secretKeyRef: {name: a}}}}":                                          "missing property 'key'",
		"envFrom: [{secret: a}]":                                                                    "'secret' not allowed",
		"extraVolumes: [{name: tmp, emptyDir: {}}]":                                                 `.extraVolumes: the pod already has a volume "tmp"`,
		"extraVolumeMounts: [{name: cache, mountPath: /cache}]":                                     `mounts the unknown volume "cache"`,
		"extraVolumeMounts: [{name: tmp, mountPath: /tmp}]":                                         "has two mounts at /tmp",
		"extraContainers: [{name: a, image: x}, {name: a, image: x}]":                               `the pod already has a container "a"`,
		"affinity: {nodeAffinity: {requiredDuringScheduling: {a: b}}} ":                             "'requiredDuringScheduling' not allowed",
	} {
		for _, form := range workloads {
			values := fmt.Sprintf(form, keys)
			if _, err := cluster.Render(c, parse(t, values)); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: want %q, got %v", values, want, err)
			}
		}
	}
}

func TestRootIsPossible(t *testing.T) {
	for name := range workloads {
		renderWorkload(t, name, "podSecurityContext: {runAsUser: 0, runAsNonRoot: false}, securityContext: {privileged: true, allowPrivilegeEscalation: true}")
		renderWorkload(t, name, "initContainers: [{name: chown, image: x, securityContext: {runAsUser: 0, runAsNonRoot: false, privileged: true}}]")
	}
}

func TestMissingUnitsAreNamed(t *testing.T) {
	c := load(t)
	cases := map[string]string{
		"agents: {a: {memory: 512}}":                         "a size with a unit, such as 16Gi",
		"agents: {a: {memory: '512'}}":                       "a size with a unit, such as 16Gi",
		"coordinator: {storage: {size: 40}}":                 "a size with a unit, such as 16Gi",
		"backup: {size: 1.5}":                                "a size with a unit, such as 16Gi",
		"comfyui: {storage: {input: {size: 10}}}":            "a size with a unit, such as 16Gi",
		"etcd: {quota: 512}":                                 "a size with a unit, such as 512MiB",
		"comfyui: {pictures: 4}":                             "a size with a unit, such as 4GB",
		"comfyui: {maxUploadSize: 100}":                      "a size with a unit, such as 100MiB",
		"deployments: {a: {model: a, reserve: 2}}":           "a size with a unit, such as 2GB",
		"comfyui: {workers: {idle: 600}}":                    "a duration with a unit, such as 10m",
		"monitoring: {podMonitor: {interval: 15}}":           "a duration with a unit, such as 15s",
		"tls: {certManager: {duration: 87600}}":              "a duration in hours, such as 87600h",
		"coordinator: {resources: {limits: {memory: 512}}}":  "coordinator.resources.limits.memory: Kubernetes reads 512 as 512 bytes; write a unit, such as 512Mi or 512Gi",
		"coordinator: {resources: {limits: {memory: 512m}}}": "reads 512m as 0.512 bytes; write a unit, such as 512Mi",
	}
	for _, form := range workloads {
		for keys, want := range map[string]string{
			"shmSize: 64": "a size with a unit",
			"resources: {limits: {ephemeral-storage: '20'}}":                            ".resources.limits.ephemeral-storage: Kubernetes reads 20 as",
			"resources: {requests: {hugepages-2Mi: 64}}":                                ".resources.requests.hugepages-2Mi: Kubernetes reads 64 as",
			"extraContainers: [{name: a, image: x, resources: {limits: {memory: 64}}}]": ".extraContainers[0].resources.limits.memory: Kubernetes reads 64 as",
			"initContainers: [{name: a, image: x, resources: {limits: {memory: 64}}}]":  ".initContainers[0].resources.limits.memory: Kubernetes reads 64 as",
			"extraVolumes: [{name: a, emptyDir: {sizeLimit: 5}}]":                       ".extraVolumes[0].emptyDir.sizeLimit: Kubernetes reads 5 as",
		} {
			cases[fmt.Sprintf(form, keys)] = want
		}
	}
	for values, want := range cases {
		if _, err := cluster.Render(c, parse(t, values)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: want %q, got %v", values, want, err)
		}
	}
}

// A pod with such a request runs, so an upgrade with the same values must not fail.
func TestRequestWithoutAUnitCausesAWarning(t *testing.T) {
	for name, form := range workloads {
		for amount, wantsWarning := range map[string]bool{"512": true, "512m": true, "0": false, "512Mi": false, "536870912": false} {
			files, err := cluster.Render(load(t), parse(t, fmt.Sprintf(form, "resources: {requests: {cpu: 2, memory: "+amount+"}}")))
			if notes := files["distorch/templates/NOTES.txt"]; err != nil || strings.Contains(notes, "Kubernetes reads") != wantsWarning {
				t.Errorf("%s requests %s: %v\n%s", name, amount, err, notes)
			}
		}
	}
}

func TestVirtualVRAMWithoutAUnitCausesAWarning(t *testing.T) {
	files, err := cluster.Render(load(t), parse(t, "deployments: {a: {model: a, virtual-vram: 4}, b: {model: a, virtual-vram: 4GB}, c: {model: a}}"))
	if notes := files["distorch/templates/NOTES.txt"]; err != nil || strings.Count(notes, "WARNING") != 1 || !strings.Contains(notes, "a.virtual-vram: 4 means 4 bytes") {
		t.Errorf("%v\n%s", err, notes)
	}
}

func TestWorkloadsShareTheirKeys(t *testing.T) {
	for name := range workloads {
		p := renderWorkload(t, name, `podLabels: {team: art, sampled: true}, schedulerName: volcano, shmSize: 1Gi,
env: {NODE_NAME: fixed, token: {valueFrom: {secretKeyRef: {name: keys, key: token}}}}, envFrom: [{secretRef: {name: all}}],
extraVolumes: [{name: own, emptyDir: {}}], extraVolumeMounts: [{name: own, mountPath: /own}],
initContainers: [{name: first, image: x}], extraContainers: [{name: beside, image: x}],
podSecurityContext: {runAsUser: 1000680000}, securityContext: {readOnlyRootFilesystem: false},
readinessProbe: {periodSeconds: 7}, livenessProbe: {exec: {command: [check]}}`)
		main := p.Spec.Containers[0]
		checkYAML(t, name+" labels", []string{p.Labels["team"], p.Labels["sampled"], p.Spec.SchedulerName}, "[art, 'true', volcano]")
		checkYAML(t, name+" env", []corev1.EnvVar{main.Env[0], main.Env[len(main.Env)-1]}, "[{name: NODE_NAME, value: fixed}, {name: token, valueFrom: {secretKeyRef: {name: keys, key: token}}}]")
		checkYAML(t, name+" envFrom", main.EnvFrom, "[{secretRef: {name: all}}]")
		checkYAML(t, name+" mounts", main.VolumeMounts[len(main.VolumeMounts)-2:], "[{name: own, mountPath: /own}, {name: shm, mountPath: /dev/shm}]")
		checkYAML(t, name+" containers", []string{p.Spec.InitContainers[len(p.Spec.InitContainers)-1].Name, p.Spec.Containers[1].Name}, "[first, beside]")
		security := []any{p.Spec.SecurityContext.RunAsUser, p.Spec.SecurityContext.RunAsNonRoot, main.SecurityContext.ReadOnlyRootFilesystem, main.SecurityContext.AllowPrivilegeEscalation}
		checkYAML(t, name+" security", security, "[1000680000, true, false, false]")
		checkYAML(t, name+" probes", []any{main.ReadinessProbe.PeriodSeconds, main.ReadinessProbe.HTTPGet != nil, main.LivenessProbe.ProbeHandler}, "[7, true, {exec: {command: [check]}}]")
	}
	root := renderWorkload(t, "comfyui", "root: true").Spec.SecurityContext
	checkYAML(t, "root", []any{root.RunAsNonRoot, root.RunAsUser}, "[false, 0]")
}

func TestEveryPodGetsTheCommonValues(t *testing.T) {
	text, err := os.ReadFile(filepath.Join(dir, "ci", "pods-values.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	pods := renderPods(t, Release{Name: "on", Namespace: "2024", Kubernetes: "v1.34.0"}, load(t), "fullnameOverride: art\n"+string(text))
	if len(pods) != 7 {
		t.Errorf("%d components have pods, want 7", len(pods))
	}
	for name, p := range pods {
		checkYAML(t, name, []string{p.Labels["team"], p.Labels["cost-center"], p.Annotations["sidecar.istio.io/inject"]}, "[art, '42', 'false']")
	}
	for name, p := range renderPods(t, cluster, load(t), "coordinator: {tolerations: [{operator: Exists}]}\nbackup: {enabled: true}") {
		checkYAML(t, name, p.Spec.Tolerations, "[{operator: Exists}]")
	}
}

func TestAffinityNarrowsAKind(t *testing.T) {
	p := renderWorkload(t, "agent", `gpu: {vendor: nvidia}, affinity: {
nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [
  {matchExpressions: [{key: zone, operator: In, values: [a]}]}, {matchExpressions: [{key: spare, operator: Exists}]}]}},
podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: rack}]}}`)
	for _, tc := range []struct {
		labels map[string]string
		want   bool
	}{
		{map[string]string{"nvidia.com/gpu.present": "true", "zone": "a"}, true},
		{map[string]string{"cloud.google.com/gke-accelerator": "l4", "spare": ""}, true},
		{map[string]string{"nvidia.com/gpu.present": "true", "zone": "b"}, false},
		{map[string]string{"zone": "a"}, false},
	} {
		tc.labels["kubernetes.io/os"] = "linux"
		if got := takes(t, &p.Spec, tc.labels); got != tc.want {
			t.Errorf("a node with %v is taken: %t", tc.labels, got)
		}
	}
	if rules := p.Spec.Affinity.PodAntiAffinity.RequiredDuringSchedulingIgnoredDuringExecution; len(rules) != 2 {
		t.Errorf("want the chart's rule and the added one: %+v", rules)
	}
}

// TestWorkersGetWholeVolumes checks the chart's side. comfyui/tests/installation/test_model_volumes.py has the pack's.
func TestWorkersGetWholeVolumes(t *testing.T) {
	files, err := cluster.Render(load(t), parse(t, "comfyui: {enabled: true, image: x, models: [{claim: a}, {claim: b}]}"))
	if err != nil {
		t.Fatal(err)
	}
	if want := "      distorch_model_volumes: |\n        /models/0\n        /models/1\n"; !strings.Contains(files["distorch/templates/comfyui/workers.yaml"], want) {
		t.Errorf("paths.yaml lacks\n%s", want)
	}
	for image, wantList := range map[string]bool{"{}": false, "{tag: 0.2.0_e9ab25ced5e3}": true} {
		files, err := cluster.Render(load(t), parse(t, "comfyui: {enabled: true, image: x, models: [{claim: a}]}\nimage: "+image))
		if got := strings.Contains(files["distorch/templates/comfyui/workers.yaml"], "loras: loras"); err != nil || got != wantList {
			t.Errorf("image %s: the folders are listed: %t, %v", image, got, err)
		}
	}
	for args, want := range map[string]string{
		"[--disable-all-custom-nodes]":                                 "--whitelist-custom-nodes=distorch --disable-all-custom-nodes",
		"[--disable-all-custom-nodes, --whitelist-custom-nodes, mine]": "--whitelist-custom-nodes distorch mine",
	} {
		got := renderWorkload(t, "comfyui", "models: [{claim: a}], args: "+args).Spec.Containers[0].Args
		if !strings.HasSuffix(strings.Join(got, " "), want) {
			t.Errorf("%s: the arguments are %v", args, got)
		}
	}
}

func TestAsDependency(t *testing.T) {
	// The cluster has the namespace, but none of the objects that the values name.
	release := cluster
	release.Has = []runtime.Object{
		&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "kube-system"}},
		&corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Namespace: "studio", Name: "default"}},
	}
	parent := func(values string) *chart.Chart {
		c := &chart.Chart{Metadata: &chart.Metadata{APIVersion: "v2", Name: "platform", Version: "1.0.0", Dependencies: []*chart.Dependency{
			{Name: "distorch", Version: "*", Alias: "diffusion", Condition: "diffusion.enabled"},
		}}}
		c.AddDependency(load(t))
		if err := chartutil.ProcessDependencies(c, parse(t, values)); err != nil {
			t.Fatal(err)
		}
		return c
	}
	const values = `
global: {imageRegistry: mirror.example.com, imagePullSecrets: [login, {name: other}], unknown: {a: b}}
diffusion:
  enabled: %t
  fullnameOverride: gpu-farm
  image: {mirror: %q}
  imagePullSecrets: [{name: login}]
  agents: {a: {memory: 8Gi, gpu: {vendor: nvidia, runtimeClass: nvidia}, models: [{claim: models}], envFrom: [{secretRef: {name: keys}}]}}
`
	render := func(isEnabled bool, mirror string) map[string]*corev1.PodTemplateSpec {
		text := fmt.Sprintf(values, isEnabled, mirror)
		return renderPods(t, release, parent(text), text)
	}
	for mirror, want := range map[string]string{"": "mirror.example.com/", "own.example.com": "own.example.com/", "none": "localhost/"} {
		pods := render(true, mirror)
		checkYAML(t, "account", pods["agent"].Spec.ServiceAccountName, "gpu-farm-agent")
		for name, p := range pods {
			checkYAML(t, name, p.Spec.ImagePullSecrets, "[{name: login}, {name: other}]")
			if image := append(p.Spec.InitContainers, p.Spec.Containers...)[0].Image; !strings.HasPrefix(image, want) {
				t.Errorf("mirror %q: %s uses %s", mirror, name, image)
			}
		}
	}
	if pods := render(false, ""); len(pods) > 0 {
		t.Errorf("a disabled dependency has %d pods", len(pods))
	}
	release.Has = release.Has[1:]
	_, err := release.Render(load(t), parse(t, "coordinator: {envFrom: [{secretRef: {name: keys}}]}"))
	if want := `coordinator.envFrom[0]: namespace studio has no Secret "keys"`; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("without a parent, want %q, got %v", want, err)
	}
}

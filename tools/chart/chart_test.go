// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package chart

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	chart "helm.sh/helm/v4/pkg/chart/v2"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/pod-security-admission/api"
	"k8s.io/pod-security-admission/policy"
	"sigs.k8s.io/yaml"
)

const dir = "../../charts/distorch"

var cluster = Release{Name: "art", Namespace: "studio", Kubernetes: "v1.34.0", APIs: []string{
	"gateway.networking.k8s.io/v1/TLSRoute", "monitoring.coreos.com/v1", "monitoring.coreos.com/v1/ServiceMonitor",
	"monitoring.coreos.com/v1/PodMonitor", "monitoring.coreos.com/v1/PrometheusRule", "cert-manager.io/v1", "cert-manager.io/v1/Certificate",
}}

func load(t *testing.T) *chart.Chart {
	t.Helper()
	c, err := loader.Load(dir)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func parse(t *testing.T, text string) map[string]any {
	t.Helper()
	values := map[string]any{}
	if err := yaml.UnmarshalStrict([]byte(text), &values); err != nil {
		t.Fatalf("%v in\n%s", err, text)
	}
	return values
}

// pod is what an object makes pods of, with the volumes of its claims; nil if it makes none.
func pod(object runtime.Object) *corev1.PodTemplateSpec {
	switch o := object.(type) {
	case *appsv1.DaemonSet:
		return &o.Spec.Template
	case *appsv1.StatefulSet:
		p := o.Spec.Template.DeepCopy()
		for _, c := range o.Spec.VolumeClaimTemplates {
			p.Spec.Volumes = append(p.Spec.Volumes, corev1.Volume{Name: c.Name, VolumeSource: corev1.VolumeSource{
				PersistentVolumeClaim: &corev1.PersistentVolumeClaimVolumeSource{ClaimName: c.Name},
			}})
		}
		return p
	case *appsv1.Deployment:
		return &o.Spec.Template
	case *batchv1.Job:
		return &o.Spec.Template
	case *batchv1.CronJob:
		return &o.Spec.JobTemplate.Spec.Template
	case *corev1.Pod:
		return &corev1.PodTemplateSpec{ObjectMeta: o.ObjectMeta, Spec: o.Spec}
	}
	return nil
}

// TestValues renders the chart with each file of charts/distorch/ci, and without any.
func TestValues(t *testing.T) {
	c := load(t)
	files, err := filepath.Glob(filepath.Join(dir, "ci", "*-values.yaml"))
	if err != nil || len(files) < 3 {
		t.Fatalf("%d files of values: %v", len(files), err)
	}
	evaluator, err := policy.NewEvaluator(policy.DefaultChecks(), nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range append(files, os.DevNull) {
		t.Run(strings.TrimSuffix(filepath.Base(file), "-values.yaml"), func(t *testing.T) {
			text, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			rendered, err := cluster.Render(c, parse(t, string(text)))
			if err != nil {
				t.Fatal(err)
			}
			again, err := cluster.Render(c, parse(t, string(text)))
			if err != nil || !maps.Equal(rendered, again) {
				t.Errorf("a second rendering is another: %v", err)
			}
			objects, err := Objects(rendered)
			if err != nil {
				t.Fatal(err)
			}
			names := map[string]bool{}
			for _, object := range objects {
				m, err := meta.Accessor(object)
				if err != nil {
					t.Fatal(err)
				}
				kind := object.GetObjectKind().GroupVersionKind().Kind
				name := kind + " " + m.GetName()
				if names[name] {
					t.Errorf("%s is there twice", name)
				}
				names[name] = true
				if !strings.Contains(m.GetName(), cluster.Name) {
					t.Errorf("%s would clash with another release's", name)
				}
				if set, ok := object.(*appsv1.StatefulSet); ok {
					for _, claim := range set.Spec.VolumeClaimTemplates {
						if claim.APIVersion != "v1" || claim.Kind != "PersistentVolumeClaim" {
							t.Errorf("%s: without apiVersion and kind the claim %s differs from what Kubernetes keeps", name, claim.Name)
						}
					}
				}
				if p := pod(object); p != nil {
					checkPod(t, name, evaluator, p)
				}
			}
			notes := strings.TrimSpace(rendered["distorch/templates/NOTES.txt"])
			if last := notes[strings.LastIndex(notes, "\n")+1:]; !strings.HasPrefix(last, "  kubectl ") && !strings.HasPrefix(last, "  helm ") {
				t.Errorf("NOTES.txt ends with %q, not with a line to type", last)
			}
		})
	}
}

// TestExamples renders what charts/distorch/examples has for people to copy: values, or
// objects of a GitOps tool with values in them.
func TestExamples(t *testing.T) {
	c := load(t)
	files, err := filepath.Glob(filepath.Join(dir, "examples", "*.yaml"))
	if err != nil || len(files) < 4 {
		t.Fatalf("%d examples: %v", len(files), err)
	}
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			text, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			documents := strings.Split(string(text), "\n---\n")
			values := parse(t, documents[len(documents)-1])
			for kind, path := range map[string]string{"Application": "spec.source.helm.valuesObject", "HelmRelease": "spec.values"} {
				if values["kind"] != kind {
					continue
				}
				for key := range strings.SplitSeq(path, ".") {
					values, _ = values[key].(map[string]any)
				}
				break
			}
			rendered, err := cluster.Render(c, values)
			if err != nil {
				t.Fatal(err)
			}
			objects, err := Objects(rendered)
			if err != nil {
				t.Fatal(err)
			}
			agents := slices.ContainsFunc(objects, func(o runtime.Object) bool { _, ok := o.(*appsv1.DaemonSet); return ok })
			if !agents {
				t.Error("it has no kind of node")
			}
		})
	}
}

// checkPod holds a pod to the restricted standard, as far as its values ask for no more.
func checkPod(t *testing.T, name string, evaluator policy.Evaluator, p *corev1.PodTemplateSpec) {
	t.Helper()
	privileged := p.Spec.HostNetwork
	for _, v := range p.Spec.Volumes {
		privileged = privileged || v.HostPath != nil
	}
	if !privileged {
		results := evaluator.EvaluatePod(api.LevelVersion{Level: api.LevelRestricted, Version: api.LatestVersion()}, &p.ObjectMeta, &p.Spec)
		if r := policy.AggregateCheckResults(results); !r.Allowed {
			t.Errorf("%s: the restricted standard forbids %s", name, r.ForbiddenDetail())
		}
	}
	mounts := map[string]bool{}
	for _, v := range p.Spec.Volumes {
		mounts[v.Name] = true
	}
	for _, c := range append(p.Spec.InitContainers, p.Spec.Containers...) {
		// What a ComfyUI needs is its owner's to say.
		if c.Resources.Limits.Memory().IsZero() && c.Name != "comfyui" {
			t.Errorf("%s: container %s has no limit of memory", name, c.Name)
		}
		for resource, request := range c.Resources.Requests {
			if limit, ok := c.Resources.Limits[resource]; ok && request.Cmp(limit) > 0 {
				t.Errorf("%s: container %s requests more %s than its limit", name, c.Name, resource)
			}
		}
		set := map[string]bool{}
		for _, e := range c.Env {
			if set[e.Name] {
				t.Errorf("%s: container %s has %s twice, which server-side apply refuses", name, c.Name, e.Name)
			}
			set[e.Name] = true
		}
		for _, m := range c.VolumeMounts {
			if !mounts[m.Name] {
				t.Errorf("%s: container %s mounts %s, which is no volume of the pod", name, c.Name, m.Name)
			}
		}
	}
}

// TestRefused: values that contradict each other are refused by name, with the way out.
func TestRefused(t *testing.T) {
	c := load(t)
	for _, tc := range []struct{ values, want string }{
		{"agents: {cpu: {}}", "missing property 'memory'"},
		{"agents: {cpu: {memory: 8GB}}", "/agents/cpu/memory"},
		{"agents: {cpu: {memory: 8Gi, modles: []}}", "'modles' not allowed"},
		{"agents: {CPU: {memory: 8Gi}}", "CPU"},
		{"endpoint: {pageOrigins: ['http://distorch.example.com']}", "/endpoint/pageOrigins/0"},
		{"coordinator: {replicas: 2}", "/coordinator/replicas"},
		{"etcd: {endpoints: ['http://etcd:2379']}", "/etcd/endpoints/0"},
		{"agents: {a: {memory: 8Gi}, b: {memory: 8Gi}}", "agents.a and agents.b would both take every node without a GPU: give one of them a nodeSelector"},
		{"agents: {a: {memory: 8Gi, gpu: {vendor: amd}}, b: {memory: 8Gi, gpu: {vendor: amd}}}", "both take every node with a GPU of amd"},
		{"agents: {a: {memory: 8Gi, gpu: {vendor: intel}}}", "agents.a.image: name an image with Python and PyTorch for GPUs of intel"},
		{"agents: {a: {memory: 8Gi, directJobs: {clients: [den], comfyui: 0.50.0}}}", "agents.a.directJobs: it is for nodes with GPUs"},
		{"agents: {a: {memory: 8Gi, gpu: {vendor: amd}, directJobs: {clients: [den], comfyui: 0.50.0, packs: [/a@1]}}}", "/agents/a/directJobs/packs/0"},
		{"agents: {a: {memory: 8Gi, image: x}}", "agents.a.image: it is for nodes with GPUs"},
		{"agents: {a: {memory: 8Gi, gpu: {vendor: nvidia, access: runtimeClass, count: 2}}}", "agents.a.gpu.count: with access runtimeClass a pod has all GPUs"},
		{"agents: {a: {memory: 8Gi, resources: {requests: {memory: 9Gi}}}}", "agents.a.resources.requests.memory: 9Gi is more than agents.a.memory, 8Gi"},
		{"agents: {a: {memory: 8Gi, gpu: {vendor: nvidia}, resources: {requests: {nvidia.com/gpu: 2}}}}", "the request for nvidia.com/gpu, 2, must equal its limit, 1"},
		{"agents: {a: {memory: 8Gi, models: [{hostPath: /a/../b}]}}", "/agents/a/models/0/hostPath"},
		{"enabled: false", "has `condition: distorch.enabled`"},
		{"commonLabels: {app.kubernetes.io/component: a}", "commonLabels: the chart selects its pods by the label"},
		{"comfyui: {enabled: true, image: x, service: {type: NodePort}}", "the API has no Service until comfyui.allow"},
		{"endpoint: {service: {externalTrafficPolicy: Local}}", "endpoint.service.externalTrafficPolicy: a Service of type ClusterIP has none"},
		{"agents: {a: {memory: 8Gi, gpu: {vendor: nvidia, access: dra, resource: a.b/c}}}", "agents.a.gpu.resource: access dra does not use it"},
		{"agents: {a: {memory: 8Gi, gpu: {vendor: nvidia, deviceClass: x}}}", "agents.a.gpu.deviceClass: access devicePlugin does not use it"},
		{"agents: {a: {memory: 8Gi, image: x, gpu: {vendor: intel, access: runtimeClass}}}", "there is no runtime class for GPUs of intel"},
		{"comfyui: {enabled: true, image: x, gpu: {vendor: nvidia, access: runtimeClass, count: 2}}", "comfyui.gpu.count: with access runtimeClass a pod has all GPUs"},
		{"comfyui: {enabled: true, image: x, gpu: {vendor: intel, access: runtimeClass}}", "comfyui.gpu.access: there is no runtime class for GPUs of intel"},
		{"agents: {a: {memory: 8Gi, resources: {limits: {memory: 4Gi}}}}", "agents.a.resources.limits.memory: a node's memory is agents.a.memory, 8Gi"},
		{"agents: {a: {memory: 8Gi, image: x}}", "if it has distorch in it, say where: agents.a.program"},
		{"agents: {a: {memory: 8Gi, gpu: {vendor: nvidia}, program: /distorch}}", "agents.a.program: it is a path in agents.a.image; name that image"},
		{"tls: {certManager: {enabled: true, issuerRef: {kind: ClusterIssuer}}}", "tls.certManager.issuerRef.name: name the issuer"},
		{"etcd: {quota: 16GiB}", "etcd.quota: 16GiB is not between 16MiB and 8GiB"},
		{"coordinator: {storage: {size: 4Gi}}\ncomfyui: {enabled: true, image: x}", "coordinator.storage.size: 4Gi has no room for etcd.quota, 512MiB, and comfyui.pictures, 4GB"},
		{"comfyui: {s3: {bucket: farm}}", "comfyui.s3.endpoint: name the service's URL"},
		{"comfyui: {s3: {bucket: farm, endpoint: 'https://s3'}}", "comfyui.s3.secret: name a Secret"},
		{"comfyui: {s3: {endpoint: 'https://s3'}}", "comfyui.s3.bucket: name the bucket"},
		{"comfyui: {s3: {endpoint: 'https://me:key@s3'}}", "/comfyui/s3/endpoint"},
		{"etcd: {prefix: /art}", "etcd: secret and prefix are for an etcd of your own"},
		{"image: {tag: 0.1.0}", "image.tag: distorch 0.1.0 is older than this chart"},
		{"endpoint: {service: {nodePort: 30801}}", "endpoint.service.nodePort: a Service of type ClusterIP has none"},
		{"endpoint: {service: {sourceRanges: [10.0.0.0/8]}}", "are for type LoadBalancer"},
		{"agents: {a: {memory: 8Gi, hostNetwork: true}}\nnetworkPolicy: {clients: [{podSelector: {}}]}", "networkPolicy.clients: pods of agents.a come from their nodes' own addresses"},
		{"endpoint: {gateway: {enabled: true}}", "endpoint.gateway.parentRefs: name the gateway"},
	} {
		t.Run(tc.values, func(t *testing.T) {
			if _, err := cluster.Render(c, parse(t, tc.values)); err == nil || !strings.Contains(err.Error(), tc.want) {
				t.Errorf("want %q, got %v", tc.want, err)
			}
		})
	}
	for _, name := range []string{"art.2", "2art"} {
		if _, err := (Release{Name: name, Namespace: "studio", Kubernetes: "v1.34.0"}).Render(c, nil); err == nil || !strings.Contains(err.Error(), "release "+name+": Services are named after it") {
			t.Errorf("release %s: %v", name, err)
		}
	}
	old := Release{Name: "art", Namespace: "studio", Kubernetes: "v1.33.0"}
	for values, want := range map[string]string{
		"agents: {a: {memory: 8Gi, gpu: {vendor: nvidia, access: dra}}}":  "dra needs Kubernetes 1.34, and this is v1.33.0",
		"endpoint: {gateway: {enabled: true, parentRefs: [{name: web}]}}": "this cluster has no TLSRoute",
	} {
		if _, err := old.Render(c, parse(t, values)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: want %q, got %v", values, want, err)
		}
	}
}

// TestLooks: what the cluster has already is neither lost nor in the way, and what its
// namespace refuses is said first.
func TestLooks(t *testing.T) {
	c := load(t)
	claim := func(i int) runtime.Object {
		return &corev1.PersistentVolumeClaim{ObjectMeta: metav1.ObjectMeta{Namespace: "studio", Name: fmt.Sprintf("data-art-coordinator-%d", i)}}
	}
	installed := func(replicas int32) runtime.Object {
		return &appsv1.StatefulSet{ObjectMeta: metav1.ObjectMeta{Namespace: "studio", Name: "art-coordinator"}, Spec: appsv1.StatefulSetSpec{
			Replicas: &replicas,
			VolumeClaimTemplates: []corev1.PersistentVolumeClaim{{Spec: corev1.PersistentVolumeClaimSpec{
				Resources: corev1.VolumeResourceRequirements{Requests: corev1.ResourceList{corev1.ResourceStorage: resource.MustParse("10Gi")}},
			}}},
		}}
	}
	workers := func(claims ...string) []runtime.Object {
		set := &appsv1.StatefulSet{ObjectMeta: metav1.ObjectMeta{Namespace: "studio", Name: "art-comfyui"}}
		for _, name := range claims {
			set.Spec.VolumeClaimTemplates = append(set.Spec.VolumeClaimTemplates, corev1.PersistentVolumeClaim{
				ObjectMeta: metav1.ObjectMeta{Name: name},
				Spec: corev1.PersistentVolumeClaimSpec{Resources: corev1.VolumeResourceRequirements{
					Requests: corev1.ResourceList{corev1.ResourceStorage: resource.MustParse("10Gi")},
				}},
			})
		}
		return []runtime.Object{set}
	}
	strict := []runtime.Object{&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{
		Name: "studio", Labels: map[string]string{"pod-security.kubernetes.io/enforce": "restricted"},
	}}}
	three := []runtime.Object{installed(3), claim(0), claim(1), claim(2)}
	for _, tc := range []struct {
		about, values, want string
		has                 []runtime.Object
	}{
		{"the same again", "coordinator: {replicas: 3}", "", three},
		{"the same size, written otherwise", "coordinator: {replicas: 3, storage: {size: 10240Mi}}", "", three},
		{"larger claims", "coordinator: {replicas: 3, storage: {size: 20Gi}}", "kubectl delete statefulset -n studio art-coordinator --cascade=orphan", three},
		{"another class", "coordinator: {replicas: 3, storage: {className: fast}}", `set it to "" again`, three},
		{"another name", "fullnameOverride: farm", "would start without its state and its CA; set it to art", []runtime.Object{&appsv1.StatefulSet{ObjectMeta: metav1.ObjectMeta{
			Namespace: "studio", Name: "art-coordinator",
			Labels: map[string]string{"app.kubernetes.io/instance": "art", "app.kubernetes.io/name": "distorch", component: "coordinator"},
		}}}},
		{"fewer", "coordinator: {replicas: 1}", "", three},
		{"more again", "coordinator: {replicas: 3}", "", []runtime.Object{installed(1), claim(0), claim(1)}},
		{"the state elsewhere", "{coordinator: {replicas: 3}, etcd: {endpoints: ['https://etcd:2379']}}", "the cluster's state is in the coordinators, and an upgrade does not move it", three},
		{"installed again", "coordinator: {replicas: 3}", "", []runtime.Object{claim(0), claim(1), claim(2)}},
		{"installed again with fewer", "{}", "Set it to 3; or", []runtime.Object{claim(0), claim(1), claim(2)}},
		{"installed again with fewer of five", "coordinator: {replicas: 3}", "Set it to 5; or", []runtime.Object{claim(0), claim(3), claim(4)}},
		{"the same for ComfyUI", "comfyui: {enabled: true, image: x, storage: {user: {size: 10Gi}}}", "", workers("input", "output", "user", "custom-nodes")},
		{"a shared folder for ComfyUI", "comfyui: {enabled: true, image: x, storage: {user: {size: 10Gi}, input: {claim: all}}}", "kubectl delete statefulset -n studio art-comfyui", workers("input", "output", "user", "custom-nodes")},
		{"a host's folder for nodes", "agents: {a: {memory: 8Gi, models: [{hostPath: /m}]}}", "agents.a.models[0].hostPath: namespace studio takes restricted pods alone", strict},
		{"a host's folder for ComfyUI", "comfyui: {enabled: true, image: x, models: [{hostPath: /m}]}", "comfyui.models[0].hostPath: namespace studio takes restricted pods alone", strict},
		{"root for ComfyUI", "comfyui: {enabled: true, image: x, root: true}", "comfyui.root: namespace studio takes restricted pods alone; use an image that needs no root, or: kubectl label namespace studio pod-security.kubernetes.io/enforce=baseline", strict},
	} {
		t.Run(tc.about, func(t *testing.T) {
			release := cluster
			release.Has = tc.has
			_, err := release.Render(c, parse(t, tc.values))
			if tc.want == "" && err != nil || tc.want != "" && (err == nil || !strings.Contains(err.Error(), tc.want)) {
				t.Errorf("want %q, got %v", tc.want, err)
			}
		})
	}
}

func TestCoordinatorClaimIsLargeOnlyInANewRelease(t *testing.T) {
	c := load(t)
	render := func(values, want string, has ...runtime.Object) runtime.Object {
		t.Helper()
		release := cluster
		release.Has = has
		files, err := release.Render(c, parse(t, values))
		if err != nil {
			t.Fatal(err)
		}
		objects, err := Objects(files)
		for _, object := range objects {
			if set, ok := object.(*appsv1.StatefulSet); ok && set.Name == "art-coordinator" {
				if got := set.Spec.VolumeClaimTemplates[0].Spec.Resources.Requests.Storage().String(); got != want {
					t.Errorf("the claim has %s, want %s", got, want)
				}
				set.Namespace = release.Namespace
				return set
			}
		}
		t.Fatalf("no coordinator was rendered: %v", err)
		return nil
	}
	account := &corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Namespace: "studio", Name: "default"}}
	withoutLookups := render("{}", "10Gi")
	render("{}", "10Gi", account, withoutLookups)
	fresh := render("{}", "40Gi", account)
	render("{}", "40Gi", account, fresh)
	render("coordinator: {storage: {size: 5Gi}}", "5Gi", account)
	render("{}", "40Gi", &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "kube-system"}}, &storagev1.StorageClass{
		ObjectMeta: metav1.ObjectMeta{Name: "standard", Annotations: map[string]string{"storageclass.kubernetes.io/is-default-class": "true"}},
	})
}

// TestPageOrigins checks that coordinators accept the dashboard's host only where TLS is terminated.
func TestPageOrigins(t *testing.T) {
	for values, want := range map[string]string{
		"endpoint: {ingress: {enabled: true, host: a.test}}":                                                "",
		"endpoint: {ingress: {enabled: true, host: a.test, tlsSecret: a}}":                                  "https://a.test",
		"endpoint: {ingress: {enabled: true, host: a.test, tlsSecret: a}, pageOrigins: ['https://b.test']}": "https://a.test,https://b.test",
	} {
		rendered, err := cluster.Render(load(t), parse(t, values))
		if err != nil {
			t.Fatal(err)
		}
		_, rest, _ := strings.Cut(rendered["distorch/templates/coordinator.yaml"], "DISTORCH_PAGE_ORIGINS\n          value: ")
		if got, _, _ := strings.Cut(rest, "\n"); got != want {
			t.Errorf("%s: the origins are %q, want %q", values, got, want)
		}
		if hasURL := strings.Contains(rendered["distorch/templates/NOTES.txt"], "open --url https://a.test\n"); hasURL != (want != "") {
			t.Errorf("%s: the notes are\n%s", values, rendered["distorch/templates/NOTES.txt"])
		}
	}
}

// TestMirror: with image.mirror every image is there, and one that is named there is so already.
func TestMirror(t *testing.T) {
	for image, want := range map[string]string{
		"pytorch/pytorch:2":              "registry.example.com/ai/pytorch/pytorch:2",
		"ghcr.io/studio/pytorch:2":       "registry.example.com/ai/studio/pytorch:2",
		"registry.example.com/ai/own:2":  "registry.example.com/ai/own:2",
		"registry.example.com/air/own:2": "registry.example.com/ai/air/own:2",
	} {
		values := parse(t, "image: {mirror: registry.example.com/ai}\nagents: {gpu: {memory: 8Gi, gpu: {vendor: nvidia}, image: '"+image+"'}}")
		rendered, err := cluster.Render(load(t), values)
		if err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(rendered["distorch/templates/agents.yaml"], "image: "+want+"\n") {
			t.Errorf("%s is not taken from %s", image, want)
		}
	}
}

// TestPrograms: an image that has distorch runs that one, and every machine knows whether payloads travel unencrypted.
func TestPrograms(t *testing.T) {
	text, err := os.ReadFile(filepath.Join(dir, "ci", "rdma-values.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	rendered, err := cluster.Render(load(t), parse(t, string(text)))
	if err != nil {
		t.Fatal(err)
	}
	objects, err := Objects(rendered)
	if err != nil {
		t.Fatal(err)
	}
	machines := 0
	for _, object := range objects {
		p := pod(object)
		if p == nil {
			continue
		}
		one := p.Spec.Containers[0]
		clear := slices.Contains(one.Env, corev1.EnvVar{Name: "DISTORCH_TRANSPORT_CLEAR_PAYLOADS", Value: "true"})
		if machine := one.Name == "agent" || one.Name == "coordinator"; clear != machine {
			t.Errorf("%s: unencrypted payloads: %t", one.Name, clear)
		}
		if one.Name != "agent" {
			continue
		}
		machines++
		if one.Command[0] != "/usr/local/bin/distorch" || one.Image != "registry.example.com/distorch-rdma:1" || len(p.Spec.InitContainers) > 0 {
			t.Errorf("runs %v of %s, after %d others", one.Command, one.Image, len(p.Spec.InitContainers))
		}
	}
	if machines != 2 {
		t.Errorf("%d kinds of node", machines)
	}
}

// TestNodes: each node is one kind's, whatever labels it has.
func TestNodes(t *testing.T) {
	values := parse(t, `
agents:
  h100: {memory: 8Gi, gpu: {vendor: nvidia}, nodeSelector: {pool: h100, zone: a}}
  nvidia: {memory: 8Gi, gpu: {vendor: nvidia}}
  amd: {memory: 8Gi, gpu: {vendor: amd}}
  intel: {memory: 8Gi, gpu: {vendor: intel}, image: x}
  big: {memory: 8Gi, nodeSelector: {ram: large}}
  rest: {memory: 8Gi}
`)
	rendered, err := cluster.Render(load(t), values)
	if err != nil {
		t.Fatal(err)
	}
	objects, err := Objects(rendered)
	if err != nil {
		t.Fatal(err)
	}
	for _, tc := range []struct {
		labels map[string]string
		want   string
	}{
		{map[string]string{}, "rest"},
		{map[string]string{"pool": "h100"}, "rest"},
		{map[string]string{"pool": "h100", "zone": "a", "nvidia.com/gpu.present": "true"}, "h100"},
		{map[string]string{"pool": "h100", "zone": "b", "nvidia.com/gpu.present": "true"}, "nvidia"},
		{map[string]string{"nvidia.com/gpu.present": "true", "feature.node.kubernetes.io/pci-10de.present": "true"}, "nvidia"},
		{map[string]string{"cloud.google.com/gke-accelerator": "nvidia-l4"}, "nvidia"},
		{map[string]string{"nvidia.com/gpu.present": "true", "feature.node.kubernetes.io/pci-0300_8086.present": "true"}, "nvidia"},
		{map[string]string{"feature.node.kubernetes.io/amd-gpu": "true"}, "amd"},
		{map[string]string{"feature.node.kubernetes.io/pci-0300_8086.present": "true"}, "intel"},
		{map[string]string{"ram": "large"}, "big"},
		{map[string]string{"ram": "small"}, "rest"},
		{map[string]string{"kubernetes.io/os": "windows"}, ""},
	} {
		labels := map[string]string{"kubernetes.io/os": "linux"}
		maps.Copy(labels, tc.labels)
		var takers []string
		for _, object := range objects {
			if set, ok := object.(*appsv1.DaemonSet); ok && takes(t, &set.Spec.Template.Spec, labels) {
				takers = append(takers, set.Labels["distorch/kind"])
			}
		}
		if got := strings.Join(takers, " "); got != tc.want {
			t.Errorf("a node with %v has %q, want %q", tc.labels, got, tc.want)
		}
	}
}

// takes reads a pod's demands of a node as the scheduler does.
func takes(t *testing.T, p *corev1.PodSpec, labels map[string]string) bool {
	t.Helper()
	for k, v := range p.NodeSelector {
		if labels[k] != v {
			return false
		}
	}
	if p.Affinity.NodeAffinity == nil {
		return true
	}
	for _, term := range p.Affinity.NodeAffinity.RequiredDuringSchedulingIgnoredDuringExecution.NodeSelectorTerms {
		all := true
		for _, e := range term.MatchExpressions {
			value, has := labels[e.Key]
			in := has && len(e.Values) > 0 && slices.Contains(e.Values, value)
			switch e.Operator {
			case corev1.NodeSelectorOpIn:
				all = all && in
			case corev1.NodeSelectorOpNotIn:
				all = all && !in
			case corev1.NodeSelectorOpExists:
				all = all && has
			case corev1.NodeSelectorOpDoesNotExist:
				all = all && !has
			default:
				t.Fatalf("operator %s", e.Operator)
			}
		}
		if all {
			return true
		}
	}
	return false
}

// TestBucketPutsTheAPIOnAllCoordinators also checks that only coordinators get the bucket's credentials.
func TestBucketPutsTheAPIOnAllCoordinators(t *testing.T) {
	for s3, isShared := range map[string]bool{"{}": false, "null": false, "{bucket: farm, endpoint: 'https://s3', secret: farm-keys}": true} {
		rendered, err := cluster.Render(load(t), parse(t, "comfyui: {enabled: true, image: x, allow: [10.0.0.0/8], s3: "+s3+"}"))
		if err != nil {
			t.Fatal(err)
		}
		const coordinator = "distorch/templates/coordinator.yaml"
		if strings.Contains(rendered["distorch/templates/comfyui/api.yaml"], "pod-name") == isShared ||
			strings.Contains(rendered[coordinator], "DISTORCH_COMFY_HOST") == isShared {
			t.Errorf("s3: %s: the wrong coordinators serve the API", s3)
		}
		for name, text := range rendered {
			if got, want := strings.Contains(text, "farm-keys"), isShared && name == coordinator; got != want {
				t.Errorf("s3: %s: %s uses the Secret: %v, want %v", s3, name, got, want)
			}
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// waitLimit is how long helm waits, on a machine that others use as well.
const waitLimit = "--timeout=10m"

// played are the tests on nodes that kwok plays: all pods run there, whatever is in them.
func played() []test {
	return []test{
		{"a release from install to uninstall", life},
		{"no agent for kinds of GPU that no node has", noOperator},
		{"what each service account may do", rights},
		{"the restricted Pod Security standard", restricted},
		{"two releases in one namespace and one in another", two},
		{"what a cluster lacks is named", lacking},
	}
}

// mixed has an agent for every node of machines().
const mixed = `agents:
  nvidia: {gpu: {vendor: nvidia, count: 8}, memory: 64Gi, models: [{hostPath: /var/lib/models}]}
  amd: {gpu: {vendor: amd, count: 8}, memory: 64Gi, models: [{hostPath: /var/lib/models}]}
  intel: {gpu: {vendor: intel, count: 2}, image: intel/pytorch:2, memory: 64Gi, models: [{hostPath: /var/lib/models}]}
  ram: {memory: 512Gi, nodeSelector: {memory: large}}
  cpu: {memory: 16Gi}
`

// small has agents on the nodes without GPUs alone.
const small = `agents:
  cpu: {memory: 16Gi}
`

// release is an installed chart.
type release struct {
	c               *cluster
	name, namespace string
}

// install installs the chart with these values and waits until all of it runs.
func (c *cluster) install(ctx context.Context, name, namespace, values string, args ...string) (*release, error) {
	r := &release{c, name, namespace}
	return r, r.helm(ctx, "install", values, args...)
}

// helm is install or upgrade, with --wait.
func (r *release) helm(ctx context.Context, verb, values string, args ...string) error {
	file := filepath.Join(r.c.dir, r.namespace+"-"+r.name+".yaml")
	if err := os.WriteFile(file, []byte(values), 0o600); err != nil {
		return err
	}
	args = append([]string{verb, r.name, r.c.chart, "--namespace", r.namespace, "--values", file, "--wait", waitLimit}, args...)
	_, err := r.c.call(ctx, "", "helm", args...)
	if err != nil {
		err = errors.Join(err, r.stuck(ctx))
	}
	return err
}

// stuck tells of pods that do not run.
func (r *release) stuck(ctx context.Context) error {
	out, err := r.kubectl(ctx, "get", "events", "--field-selector=type=Warning", "--sort-by=.lastTimestamp")
	if err != nil {
		return err
	}
	lines := strings.Split(out, "\n")
	return errors.New(strings.Join(lines[max(0, len(lines)-8):], "\n"))
}

func (r *release) kubectl(ctx context.Context, args ...string) (string, error) {
	return r.c.call(ctx, "", "kubectl", append([]string{"--namespace", r.namespace}, args...)...)
}

func (r *release) uninstall(ctx context.Context) error {
	_, err := r.c.call(ctx, "", "helm", "uninstall", r.name, "--namespace", r.namespace, "--wait", waitLimit)
	return err
}

// namespace makes one with these labels.
func (c *cluster) namespace(ctx context.Context, name string, labels ...string) error {
	if _, err := c.call(ctx, "", "kubectl", "create", "namespace", name); err != nil {
		return err
	}
	if labels == nil {
		return nil
	}
	_, err := c.call(ctx, "", "kubectl", append([]string{"label", "namespace", name}, labels...)...)
	return err
}

// agents counts the pods of agents by the kind of machine that they are on.
func (r *release) agents(ctx context.Context) (map[string]int, error) {
	out, err := r.kubectl(ctx, "get", "pods", "--selector=app.kubernetes.io/component=agent,app.kubernetes.io/instance="+r.name,
		"--field-selector=status.phase=Running", "--output=jsonpath={range .items[*]}{.spec.nodeName} {end}")
	if err != nil {
		return nil, err
	}
	on, count := map[string]bool{}, map[string]int{}
	for node := range strings.FieldsSeq(out) {
		if on[node] {
			return nil, fmt.Errorf("node %s has two agents of release %s", node, r.name)
		}
		on[node] = true
		kind, _, _ := strings.Cut(node, "-")
		count[kind]++
	}
	return count, nil
}

// agentsAre waits for the last ones: helm takes a set as ready while as many are replaced as may be.
func (r *release) agentsAre(ctx context.Context, want map[string]int) error {
	return r.c.until(ctx, fmt.Sprintf("release %s has agents on %v", r.name, want), func(ctx context.Context) (bool, string) {
		got, err := r.agents(ctx)
		if err != nil {
			return false, err.Error()
		}
		return maps.Equal(got, want), fmt.Sprint(got)
	})
}

// of counts the nodes of these kinds.
func (c *cluster) of(kinds ...string) map[string]int {
	count := map[string]int{}
	for i := range c.nodes {
		if name := machineOf(i).name; slices.Contains(kinds, name) {
			count[name]++
		}
	}
	return count
}

// objects are all that a namespace has of a release, and what the cluster has of it.
func (r *release) objects(ctx context.Context) ([]string, error) {
	var all []string
	for _, namespaced := range []string{"true", "false"} {
		kinds, err := r.c.call(ctx, "", "kubectl", "api-resources", "--verbs=list", "--namespaced="+namespaced, "--output=name")
		if err != nil {
			return nil, err
		}
		list := slices.DeleteFunc(strings.Fields(kinds), func(kind string) bool {
			return strings.HasPrefix(kind, "events") || strings.HasPrefix(kind, "componentstatuses")
		})
		out, err := r.kubectl(ctx, "get", strings.Join(list, ","), "--output=name", "--ignore-not-found", "--selector=app.kubernetes.io/instance="+r.name)
		if err != nil {
			return nil, err
		}
		all = append(all, strings.Fields(out)...)
	}
	return all, nil
}

func life(ctx context.Context, c *cluster) error {
	if err := c.namespace(ctx, "life"); err != nil {
		return err
	}
	r, err := c.install(ctx, "d", "life", mixed)
	if err != nil {
		return err
	}
	all := c.of("nvidia", "amd", "intel", "ram", "cpu")
	if err := r.agentsAre(ctx, all); err != nil {
		return err
	}
	if _, err := c.call(ctx, "", "helm", "test", r.name, "--namespace", r.namespace, waitLimit); err != nil {
		return err
	}
	kept, err := r.kept(ctx)
	if err != nil {
		return err
	}
	if err := r.helm(ctx, "upgrade", mixed, "--set=image.tag=next"); err != nil {
		return err
	}
	if _, err := c.call(ctx, "", "helm", "rollback", r.name, "1", "--namespace", r.namespace, "--wait", waitLimit); err != nil {
		return errors.Join(err, r.stuck(ctx))
	}
	if err := r.agentsAre(ctx, all); err != nil {
		return err
	}
	after, err := r.kept(ctx)
	if err != nil {
		return err
	}
	for name, uid := range kept {
		if after[name] != uid {
			return fmt.Errorf("%s was made anew by an upgrade or a rollback", name)
		}
	}
	if err := r.uninstall(ctx); err != nil {
		return err
	}
	// Pods go after what they belong to.
	return c.until(ctx, "the uninstalled release's objects", func(ctx context.Context) (bool, string) {
		left, err := r.objects(ctx)
		if err != nil {
			return false, err.Error()
		}
		left = slices.DeleteFunc(left, func(name string) bool {
			_, ours := kept[name]
			return ours || strings.HasPrefix(name, "persistentvolumeclaim/")
		})
		return len(left) == 0, "uninstall left " + strings.Join(left, ", ")
	})
}

// kept are the claims and secrets with the cluster's state, and their identity.
func (r *release) kept(ctx context.Context) (map[string]string, error) {
	out, err := r.kubectl(ctx, "get", "persistentvolumeclaims,secrets", "--selector=app.kubernetes.io/instance="+r.name,
		"--output=jsonpath={range .items[*]}{.kind}/{.metadata.name} {.metadata.uid}{\"\\n\"}{end}")
	if err != nil {
		return nil, err
	}
	all := map[string]string{}
	for line := range strings.Lines(out) {
		name, uid, _ := strings.Cut(strings.TrimSpace(line), " ")
		kind, name, _ := strings.Cut(name, "/")
		all[strings.ToLower(kind)+"/"+name] = uid
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("release %s has neither claims nor secrets", r.name)
	}
	return all, nil
}

func noOperator(ctx context.Context, c *cluster) error {
	if err := c.namespace(ctx, "bare"); err != nil {
		return err
	}
	const found = "feature.node.kubernetes.io/amd-gpu"
	if _, err := c.call(ctx, "", "kubectl", "label", "nodes", "--selector="+found, found+"=false", "--overwrite"); err != nil {
		return err
	}
	r, err := c.install(ctx, "d", "bare", "agents: {amd: {gpu: {vendor: amd}, memory: 64Gi}}\n")
	if err != nil {
		return err
	}
	errs := []error{r.agentsAre(ctx, map[string]int{}), r.uninstall(ctx)}
	_, err = c.call(ctx, "", "kubectl", "label", "nodes", "--selector="+found, found+"=true", "--overwrite")
	return errors.Join(append(errs, err)...)
}

func rights(ctx context.Context, c *cluster) error {
	if err := c.namespace(ctx, "rights"); err != nil {
		return err
	}
	r, err := c.install(ctx, "d", "rights", small)
	if err != nil {
		return err
	}
	var errs []error
	for _, may := range []struct {
		account, verb, resource string
		want                    bool
	}{
		{"coordinator", "create", "tokenreviews.authentication.k8s.io", true},
		{"coordinator", "get", "nodes", true},
		{"coordinator", "delete", "nodes", false},
		{"coordinator", "get", "secrets", false},
		{"coordinator", "list", "secrets", false},
		{"coordinator", "create", "pods", false},
		{"coordinator", "create", "pods/exec", false},
		{"agent", "create", "tokenreviews.authentication.k8s.io", false},
		{"agent", "get", "nodes", false},
		{"agent", "list", "pods", false},
		{"agent", "get", "secrets", false},
		{"operator", "get", "secrets", false},
		{"operator", "create", "pods", false},
		{"operator", "create", "pods/exec", false},
	} {
		account := fmt.Sprintf("system:serviceaccount:%s:%s-%s", r.namespace, r.name, may.account)
		out, err := r.kubectl(ctx, "auth", "can-i", may.verb, may.resource, "--as", account)
		if got := strings.HasSuffix(out, "yes"); got != may.want {
			errs = append(errs, fmt.Errorf("%s may %s %s: %v, want %v (%s)", account, may.verb, may.resource, got, may.want, out))
		} else if got && err != nil {
			errs = append(errs, err)
		}
	}
	return errors.Join(append(errs, r.uninstall(ctx))...)
}

func restricted(ctx context.Context, c *cluster) error {
	if err := c.namespace(ctx, "strict", "pod-security.kubernetes.io/enforce=restricted"); err != nil {
		return err
	}
	r, err := c.install(ctx, "d", "strict", small)
	if err != nil {
		return err
	}
	errs := []error{r.agentsAre(ctx, c.of("intel", "ram", "cpu"))} // the others have taints
	if _, err := c.call(ctx, "", "helm", "test", r.name, "--namespace", r.namespace, waitLimit); err != nil {
		errs = append(errs, err)
	}
	return errors.Join(append(errs, r.uninstall(ctx))...)
}

func two(ctx context.Context, c *cluster) error {
	var all []*release
	for _, at := range [][2]string{{"one", "shared"}, {"other", "shared"}, {"one", "apart"}} {
		if at[0] == "one" {
			if err := c.namespace(ctx, at[1]); err != nil {
				return err
			}
		}
		r, err := c.install(ctx, at[0], at[1], "agents: {ram: {memory: 16Gi, nodeSelector: {memory: large}}}\n")
		if err != nil {
			return err
		}
		all = append(all, r)
	}
	var errs []error
	for _, r := range all { // what the first uninstall takes must not be the others'
		errs = append(errs, r.agentsAre(ctx, c.of("ram")), r.uninstall(ctx))
	}
	return errors.Join(errs...)
}

// lacking installs what the cluster cannot run, and reads what the chart says of it.
func lacking(ctx context.Context, c *cluster) error {
	if err := c.namespace(ctx, "lacking"); err != nil {
		return err
	}
	var errs []error
	refused := func(values, names string) {
		r, err := c.install(ctx, "d", "lacking", values, "--timeout=20s")
		if err == nil {
			errs = append(errs, fmt.Errorf("installed, though the cluster lacks %s", names), r.uninstall(ctx))
		} else if !strings.Contains(err.Error(), names) {
			errs = append(errs, fmt.Errorf("does not name %s: %w", names, err))
		}
	}
	refused(small+"imagePullSecrets: [{name: registry-login}]\n", `no secret "registry-login"`)
	refused("agents: {cpu: {memory: 16Gi, models: [{claim: checkpoints}]}}\n", `no claim "checkpoints"`)
	refused(small+"endpoint: {gateway: {enabled: true, parentRefs: [{name: front}]}}\n", "Gateway API")
	if _, err := c.call(ctx, "", "kubectl", "annotate", "storageclass", "disks", "storageclass.kubernetes.io/is-default-class-"); err != nil {
		return err
	}
	refused(small, "default storage class")
	_, err := c.call(ctx, "", "kubectl", "annotate", "storageclass", "disks", "storageclass.kubernetes.io/is-default-class=true")
	return errors.Join(append(errs, err)...)
}

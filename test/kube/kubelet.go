// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/distorch/distorch/internal/base/child"
	"github.com/distorch/distorch/internal/base/netns"
)

const domain = "cluster.local"

// kubelet is a real node: containerd, kubelet and kube-proxy in a network and a mount
// namespace of their own.
type kubelet struct {
	*cluster
	name string
	at   int // from 1
	host *netns.Host
	dir  string
	pid  int // of containerd, whose mounts the others see

	agent *child.Process // that starts containers; nil: somebody else's node
}

// pods are the addresses of node i's pods.
func pods(i int) string { return fmt.Sprintf("10.244.%d.0/24", i) }

// runPods starts the nodes that run containers, and the cluster's DNS.
func (c *cluster) runPods(ctx context.Context) error {
	if os.Getuid() != 0 {
		return errors.New("kubelets need root: they make namespaces, mounts and cgroups")
	}
	if err := c.programs.have("kubelet", "kube-proxy", "containerd", "containerd-shim-runc-v2", "ctr", "runc", "ptp", "host-local", "loopback", "coredns"); err != nil {
		return err
	}
	if _, err := exec.LookPath("nft"); err != nil {
		return fmt.Errorf("kube-proxy needs nftables: %w", err)
	}
	for i := range c.kubelets {
		if err := c.route(ctx, c.host, i+1); err != nil {
			return err
		}
	}
	if err := c.dns(ctx); err != nil {
		return err
	}
	pause := filepath.Join(c.dir, "pause.tar")
	if err := writePause(pause); err != nil {
		return err
	}
	for i, host := range c.network.Hosts()[1:] {
		name := fmt.Sprintf("node-%d", i+1)
		k := &kubelet{cluster: c, name: name, at: i + 1, host: host, dir: filepath.Join(c.dir, name)}
		c.workers = append(c.workers, k)
		if err := k.start(ctx, pause); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

// route tells a host where the pods of node i are.
func (c *cluster) route(ctx context.Context, from *netns.Host, i int) error {
	via := c.network.Hosts()[i].Addr().String()
	return c.inside(ctx, from, "ip", "route", "add", pods(i), "via", via)
}

// inside runs a short command in a host's network.
func (c *cluster) inside(ctx context.Context, host *netns.Host, name string, args ...string) error {
	cmd := exec.CommandContext(ctx, name, args...)
	var out strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &out
	err := host.Start(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		return fmt.Errorf("%s %s: %w\n%s", name, strings.Join(args, " "), err, out.String())
	}
	return nil
}

// dns serves the names of Services, beside the control plane.
func (c *cluster) dns(ctx context.Context) error {
	file := fmt.Sprintf(".:53 {\n  bind %s\n  errors\n  kubernetes %s {\n    kubeconfig %s test\n    ttl 2\n  }\n}\n", c.address, domain, c.kubeconfig)
	if err := os.WriteFile(filepath.Join(c.dir, "Corefile"), []byte(file), 0o600); err != nil {
		return err
	}
	return c.run(ctx, "coredns", "-conf=Corefile")
}

// start starts the node's three programs.
func (k *kubelet) start(ctx context.Context, images ...string) error {
	for _, dir := range []string{"cni", "log"} {
		if err := os.MkdirAll(filepath.Join(k.dir, dir), 0o755); err != nil {
			return err
		}
	}
	for name, text := range map[string]string{"containerd.toml": k.containerd(), "cni/10-pods.conflist": k.cni(), "kubelet.yaml": k.config(), "mounts": mounts} {
		if err := os.WriteFile(filepath.Join(k.dir, name), []byte(text), 0o600); err != nil {
			return err
		}
	}
	for i := range k.kubelets {
		if i+1 != k.at {
			if err := k.route(ctx, k.host, i+1); err != nil {
				return err
			}
		}
	}
	if err := k.inside(ctx, k.host, "ip", "route", "add", "default", "via", k.address); err != nil {
		return err
	}
	long := context.WithoutCancel(ctx)
	path := strings.Join(k.programs, ":") + ":" + os.Getenv("PATH")
	cmd := exec.CommandContext(long, "sh", "-c", `. ./mounts && exec "$0" --config containerd.toml`, k.programs.path("containerd"))
	cmd.Env = append(os.Environ(), "PATH="+path)
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
	if _, err := k.launch(k.host, k.dir, "containerd", cmd); err != nil {
		return err
	}
	k.pid = cmd.Process.Pid
	if err := k.until(ctx, "containerd answers", func(ctx context.Context) (bool, string) {
		out, err := k.ctr(ctx, "version")
		return err == nil, out
	}); err != nil {
		return err
	}
	for _, image := range images {
		if _, err := k.load(ctx, image); err != nil {
			return err
		}
	}
	for name, args := range map[string][]string{
		"kubelet": {
			"--kubeconfig=" + k.kubeconfig, "--config=" + filepath.Join(k.dir, "kubelet.yaml"), "--root-dir=" + filepath.Join(k.dir, "kubelet"),
			"--cert-dir=" + filepath.Join(k.dir, "pki"), "--hostname-override=" + k.name, "--node-ip=" + k.host.Addr().String(),
		},
		"kube-proxy": {
			"--kubeconfig=" + k.kubeconfig, "--hostname-override=" + k.name, "--proxy-mode=nftables", "--cluster-cidr=10.244.0.0/16",
			"--conntrack-max-per-core=0", "--conntrack-tcp-timeout-established=0", "--conntrack-tcp-timeout-close-wait=0",
		},
	} {
		cmd := exec.CommandContext(long, "nsenter", append([]string{fmt.Sprintf("--mount=/proc/%d/ns/mnt", k.pid), "--", k.programs.path(name)}, args...)...)
		cmd.Env = append(os.Environ(), "PATH="+path)
		p, err := k.launch(k.host, k.dir, name, cmd)
		if err != nil {
			return err
		}
		if name == "kubelet" {
			k.agent = p
		}
	}
	return nil
}

// endPods ends the containers of all nodes. They outlive containerd, and a kubelet would
// start them again.
func (c *cluster) endPods() error {
	for _, k := range c.workers {
		if k.agent != nil {
			_ = k.agent.Stop(stopWithin) // killing it does as well
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), readyWithin)
	defer cancel()
	var errs []error
	for _, k := range c.workers {
		if k.agent != nil {
			errs = append(errs, k.endTasks(ctx))
		}
	}
	return errors.Join(errs...)
}

// endTasks kills what runs. containerd deletes some of it at the same time, so what counts is
// that nothing is left.
func (k *kubelet) endTasks(ctx context.Context) error {
	for {
		tasks, err := k.ctr(ctx, "tasks", "list", "--quiet")
		ids := strings.Fields(tasks)
		if err != nil || len(ids) == 0 {
			return err
		}
		_, _ = k.ctr(ctx, append([]string{"tasks", "delete", "--force"}, ids...)...) //nolint:errcheck // the next list tells
	}
}

// ctr asks the node's containerd.
func (k *kubelet) ctr(ctx context.Context, args ...string) (string, error) {
	args = append([]string{"--address", filepath.Join(k.dir, "containerd.sock"), "--namespace", "k8s.io"}, args...)
	out, err := exec.CommandContext(ctx, k.programs.path("ctr"), args...).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("ctr: %w\n%s", err, out)
	}
	return string(out), err
}

// load imports an image's archive, as a user does on a node without a registry, and gives
// the image's name.
func (k *kubelet) load(ctx context.Context, archive string) (string, error) {
	out, err := k.ctr(ctx, "images", "import", archive)
	if err != nil {
		return "", err
	}
	_, name, _ := strings.Cut(out, "unpacking ")
	name, _, _ = strings.Cut(name, " ")
	return name, nil
}

// mounts are what the node sees of this machine: runtime files and logs of its own, and
// kernel settings that are already what kubelet would have them, so that it leaves them.
const mounts = `set -e
mount --make-rshared /
for d in /run /var/log; do mount -t tmpfs none $d; done
mkdir -p /run/netns
keep() { [ ! -e "/proc/sys/$1" ] || { echo "$2" > "set-${1##*/}"; mount --bind "set-${1##*/}" "/proc/sys/$1"; }; }
keep vm/overcommit_memory 1
keep vm/panic_on_oom 0
keep kernel/panic 10
keep kernel/panic_on_oops 1
keep kernel/keys/root_maxkeys 1000000
keep kernel/keys/root_maxbytes 25000000
`

func (k *kubelet) containerd() string {
	return fmt.Sprintf(`version = 2
root = "%[1]s/containerd"
state = "/run/containerd"
[grpc]
  address = "%[1]s/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "%[2]s"
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "%[3]s"
    conf_dir = "%[1]s/cni"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
      BinaryName = "%[4]s"
`, k.dir, pauseImage, filepath.Dir(k.programs.path("ptp")), k.programs.path("runc"))
}

// cni joins each pod to its node by a cable of its own: what passes a bridge unseen would
// miss kube-proxy's rules.
func (k *kubelet) cni() string {
	return fmt.Sprintf(`{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipMasq": false, "ipam": {"type": "host-local",
  "dataDir": "%s/cni-data", "ranges": [[{"subnet": "%s"}]], "routes": [{"dst": "0.0.0.0/0"}]}}]}
`, k.dir, pods(k.at))
}

func (k *kubelet) config() string {
	return fmt.Sprintf(`apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: %[1]s
healthzBindAddress: 127.0.0.1
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
failCgroupV1: false
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
containerRuntimeEndpoint: unix://%[2]s/containerd.sock
resolvConf: ""
clusterDNS: [%[3]s]
clusterDomain: %[4]s
podLogsDir: %[2]s/log
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
maxPods: 50
`, k.host.Addr(), k.dir, k.address, domain)
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/test/support/cluster"
)

//go:embed sshd.sh
var sshdScript string

// routerScript takes the router's own public address and that of the other router.
const routerScript = `ip address add %s peer %s dev wan
ip link set wan up
echo 1 >/proc/sys/net/ipv4/ip_forward
nft 'add table ip t
add chain ip t out { type nat hook postrouting priority 100; }
add chain ip t in { type nat hook prerouting priority -100; }
add rule ip t out oifname wan masquerade'
`

// clientScript creates the keys, and wraps ssh and scp so that they use none of the developer's files.
const clientScript = `cd ..
mkdir bin
ln -s "$BINARY" bin/distorch
ssh-keygen -q -t ed25519 -N '' -f host_key
ssh-keygen -q -t ed25519 -N '' -f user_key
echo "[203.0.113.7]:40022 $(cat host_key.pub)" >known_hosts
printf '%s\n' "IdentityFile $PWD/user_key" "UserKnownHostsFile $PWD/known_hosts" 'BatchMode yes' >ssh_config
for program in ssh scp; do
	printf '#!/bin/sh\nexec %s -F %s "$@"\n' "$(command -v $program)" "$PWD/ssh_config" >bin/$program
	chmod +x bin/$program
done`

// world is a home and a provider, each behind a NAT router. Only the rented machine's SSH port is forwarded.
// No namespace has a link to this machine's network.
type world struct {
	options
	dir       string
	hosts     map[string]*netns.Host
	sshd      *cluster.Process
	processes []*cluster.Process
	cleanups  []func() error
}

func (w *world) build(ctx context.Context) error {
	home, err := w.addSite(ctx, "192.168.1.", []string{"router", "den", "attic"}, 1, 10, 11)
	if err != nil {
		return err
	}
	provider, err := w.addSite(ctx, "172.17.0.", []string{"provider", "rented"}, 1, 2)
	if err != nil {
		return err
	}
	go relay(home, provider)
	go relay(provider, home)
	for host, script := range map[string]string{
		"router":   fmt.Sprintf(routerScript, "198.51.100.1", "203.0.113.7"),
		"provider": fmt.Sprintf(routerScript, "203.0.113.7", "198.51.100.1") + "nft add rule ip t in iifname wan tcp dport 40022 dnat to 172.17.0.2:22",
		"den":      clientScript,
	} {
		if err := w.run(ctx, host, script); err != nil {
			return err
		}
	}
	if w.sshd, err = w.start(ctx, "rented", `unshare --mount --uts sh -c "$1"`, sshdScript); err != nil {
		return err
	}
	return w.await(ctx, "den", login)
}

// addSite creates a network whose first host is its router, and returns the router's outside interface.
func (w *world) addSite(ctx context.Context, subnet string, names []string, numbers ...int) (*os.File, error) {
	n, err := netns.New(netns.Options{Hosts: len(names)})
	if err != nil {
		return nil, err
	}
	w.cleanups = append(w.cleanups, n.Close)
	for i, name := range names {
		w.hosts[name] = n.Hosts()[i]
		script := fmt.Sprintf("ip address flush dev eth0; ip address add %s%d/24 dev eth0", subnet, numbers[i])
		if i > 0 {
			script += fmt.Sprintf("; ip route add default via %s%d", subnet, numbers[0])
		}
		if err := os.Mkdir(filepath.Join(w.dir, name), 0o700); err != nil {
			return nil, err
		}
		if err := w.run(ctx, name, script); err != nil {
			return nil, err
		}
	}
	tun, err := openWAN(n.Hosts()[0])
	if err == nil {
		w.cleanups = append(w.cleanups, tun.Close)
	}
	return tun, err
}

// command returns a shell in a host's home folder. On the rented machine it shares sshd's private mounts.
func (w *world) command(ctx context.Context, host, script string, args ...string) *exec.Cmd {
	line := append([]string{"sh", "-ec", "cd; " + script, "sh"}, args...)
	if host == "rented" && w.sshd != nil {
		line = append([]string{"nsenter", "--target", strconv.Itoa(w.sshd.PID()), "--mount", "--uts"}, line...)
	}
	cmd := exec.CommandContext(ctx, line[0], line[1:]...)
	cmd.Dir, cmd.WaitDelay = filepath.Join(w.dir, host), time.Second
	cmd.Env = []string{
		"HOME=" + cmd.Dir, "PATH=" + filepath.Join(w.dir, "bin") + ":" + os.Getenv("PATH"), "BINARY=" + w.binary, "SSHD=" + w.sshdDir,
		"DISTORCH_DATA_DIR=" + filepath.Join(cmd.Dir, "data"), cluster.FixedRates,
		"DISTORCH_AGENT_ENGINE=native", "DISTORCH_AGENT_THREADS=1", "DISTORCH_AGENT_MEMORY=1GB",
	}
	return cmd
}

// run runs a script to its end. Its error includes the output.
func (w *world) run(ctx context.Context, host, script string) error {
	var output bytes.Buffer
	cmd := w.command(ctx, host, script)
	cmd.Stdout, cmd.Stderr = &output, &output
	err := w.hosts[host].Start(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		return fmt.Errorf("on %s: %s: %w\n%s", host, script, err, &output)
	}
	return nil
}

// start starts a command that keeps running.
func (w *world) start(ctx context.Context, host, line string, args ...string) (*cluster.Process, error) {
	log := filepath.Join(w.dir, host+".log")
	p, err := cluster.Launch(w.hosts[host], line, log, w.command(context.WithoutCancel(ctx), host, "exec "+line, args...))
	if err == nil {
		w.processes = append(w.processes, p)
	}
	return p, err
}

// await repeats a script until it succeeds, a process ends unexpectedly, or the wait times out.
func (w *world) await(ctx context.Context, host, script string) error {
	for deadline := time.Now().Add(cluster.ReadyWithin); ; {
		err := w.run(ctx, host, script)
		if i := slices.IndexFunc(w.processes, func(p *cluster.Process) bool { return p.Ended() }); i >= 0 {
			return w.processes[i].Exit()
		}
		if err == nil || time.Now().After(deadline) || !backoff.Sleep(ctx, time.Second) {
			return err
		}
	}
}

func (w *world) close() (err error) {
	for _, p := range slices.Backward(w.processes) {
		err = errors.Join(err, p.Process.Stop(stopTimeout))
	}
	for _, cleanup := range slices.Backward(w.cleanups) {
		err = errors.Join(err, cleanup())
	}
	return err
}

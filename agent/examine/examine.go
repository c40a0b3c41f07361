// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package examine collects the facts about this machine that agent/diagnose checks: GPUs, PyTorch,
// memory, model folders, disk space, the clock, and whether other nodes are reachable.
//
// The agent and the commands import this package. It changes nothing, and every probe has a
// timeout.
package examine

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/internal/ancestry"
	"github.com/distorch/distorch/internal/base/diskspace"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/base/sleeptimeout"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/tensor"
)

// Config configures an examination. The zero value inspects this machine and dials no peers.
type Config struct {
	Node, NodeID    string // an empty Node means the host name
	Version         string
	Address         string // the agent's address; "" if no agent is running
	Engine          string
	Models          catalog.Folders
	DataDir         string       // its disk space is checked
	Certificate     string       // path of this node's certificate; may be "" or a missing file
	Memory, Reserve tensor.Bytes // agent.memory and agent.reserve
	Running         bool         // an agent in this process already holds its memory
	Devices         device.Options
	// Named is true if the configuration names a Python or a ComfyUI installation.
	Named bool
	// Torch probes for PyTorch. If it is nil, PyTorch is not checked.
	Torch func(ctx context.Context) diagnose.Torch
	// Off lists the devices that agent.devices turns off.
	Off []string
	// Kernels returns the results of the kernel trials. It may be nil.
	Kernels func() []diagnose.KernelTrial
	// Peers are dialled by Dial, at most MaxPeers of them.
	Peers []diagnose.Peer
	Dial  func(ctx context.Context, p diagnose.Peer) error
	// UCX returns the version of the UCX library, and an error if it finds no device. It is nil if
	// this build has no UCX.
	UCX func() (version string, err error)
	// Clear is transport.clear_payloads.
	Clear bool
	// Root is the folder that contains the system's files. "" means "/".
	Root string
}

const (
	// MaxPeers limits the number of nodes that are dialled.
	MaxPeers = 256
	// maxDials limits the concurrent dials, and dialTimeout limits each of them.
	maxDials    = 16
	dialTimeout = 4 * time.Second
	// torchTimeout allows for a Python that imports PyTorch from a cold disk.
	torchTimeout = 60 * time.Second
)

// Cards collects only the basic facts about the machine and its GPUs. Unlike Examine, it does not
// enable the queries for processes and for the links between GPUs.
func Cards(ctx context.Context, cfg Config) diagnose.Facts {
	f := machine(cfg)
	f.Cards = device.Discover(ctx, cfg.Devices)
	return f
}

// machine returns the facts that need no slow probe.
func machine(cfg Config) diagnose.Facts {
	f := diagnose.Facts{
		On: nodename.Of(cfg.Node, cfg.NodeID), Time: time.Now(), Platform: runtime.GOOS + "/" + runtime.GOARCH, Version: cfg.Version, Address: cfg.Address, NVML: device.NVMLBuilt(),
		Engine: cfg.Engine, Environment: map[string]string{}, Folders: []diagnose.Folder{},
		OS: system(cfg.Root), Container: container(cfg.Root), WSL: exists(cfg.Root, "/dev/dxg"),
		Certificate: certificate(cfg.Certificate),
	}
	if f.Node == "" {
		if host, err := os.Hostname(); err == nil {
			f.On = nodename.Of(host, "")
		}
	}
	for _, name := range diagnose.Variables() {
		if v, set := os.LookupEnv(name); set {
			f.Environment[name] = plaintext.Truncate(v, 1024, "")
		}
	}
	return f
}

// Examine collects all facts. A fact that cannot be determined is zero, or has its Error field set.
func Examine(ctx context.Context, cfg Config) diagnose.Facts {
	f := machine(cfg)
	var group sync.WaitGroup // the probes are independent, and each waits for something different
	group.Go(func() {
		o := cfg.Devices
		o.Processes, o.Links = true, true
		f.Cards = device.Discover(ctx, o)
		markOwnProcesses(cfg.Root, f.Cards.GPUs)
		// A machine without GPUs needs no PyTorch.
		if len(f.Cards.GPUs) > 0 || f.Cards.MayHideGPUs() || cfg.Engine == "torch" || f.Cards.Unlisted != "" || cfg.Named {
			f.Torch = Torch(ctx, cfg)
		}
	})
	group.Go(func() { f.Peers = Dial(ctx, cfg) })
	group.Go(func() { f.Folders = folders(cfg.Models) })
	group.Go(func() { f.RDMA = rdma(cfg) })
	group.Go(func() { f.Firewall = Firewall(ctx) })
	group.Wait()
	f.SleepSeconds = sleeptimeout.Read().Seconds()
	f.RAM, f.Off = memory(cfg), cfg.Off
	if cfg.Kernels != nil {
		f.Kernels = cfg.Kernels()
	}
	if cfg.DataDir != "" {
		f.Data = disk(cfg.DataDir)
	}
	return f
}

// markOwnProcesses sets Own for each process that is a distorch agent or a descendant of one.
func markOwnProcesses(root string, cards []device.GPU) {
	for i := range cards {
		for j := range cards[i].Processes {
			p := &cards[i].Processes[j]
			p.Own = slices.ContainsFunc(ancestry.Of(root, p.PID), func(a ancestry.Process) bool { return a.Name == "distorch" })
		}
	}
}

// Torch starts PyTorch and describes it. It returns nil if cfg.Torch is nil.
func Torch(ctx context.Context, cfg Config) *diagnose.Torch {
	if cfg.Torch == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, torchTimeout)
	defer cancel()
	t := cfg.Torch(ctx)
	return &t
}

func memory(cfg Config) diagnose.RAM {
	r := diagnose.RAM{Asked: cfg.Memory, Reserve: cfg.Reserve, Running: cfg.Running}
	ram, err := device.RAM()
	if err != nil {
		r.Error = err.Error()
	}
	r.Total, r.Available, r.Uncommittable = ram.Total, ram.Available, ram.Uncommittable
	return r
}

// folders scans the model folders as an agent does at startup.
func folders(all catalog.Folders) []diagnose.Folder {
	out := []diagnose.Folder{}
	for _, dir := range all.Dirs {
		d := folder(dir, catalog.Folders{Dirs: []string{dir}})
		if _, err := os.ReadDir(dir); err != nil && d.Error == "" { // the folder exists but cannot be listed
			d.Error, d.Denied = err.Error(), errors.Is(err, fs.ErrPermission)
		}
		out = append(out, d)
	}
	if all.ComfyUI != "" {
		d := folder(all.ComfyUI, catalog.Folders{ComfyUI: all.ComfyUI, PathFiles: all.PathFiles})
		d.ComfyUI = true
		out = append(out, d)
	}
	return out
}

func folder(dir string, look catalog.Folders) diagnose.Folder {
	d := diagnose.Folder{Path: dir}
	l, err := catalog.Scan(look)
	if err != nil {
		d.Error, d.Denied = err.Error(), errors.Is(err, fs.ErrPermission)
		if _, gone := os.Lstat(dir); errors.Is(gone, fs.ErrNotExist) { // a dangling symbolic link does not count as missing
			d.Missing = true
		}
	}
	d.Checkpoints = l.CountUsable() + l.Pending + l.Unlisted
	// Files with a problem to fix come before valid files of another kind, such as VAEs.
	slices.SortStableFunc(l.Skipped, func(a, b catalog.Skipped) int {
		return cmp.Compare(rank(a), rank(b))
	})
	for i, s := range l.Skipped {
		if i == diagnose.MaxSkipped {
			d.Left = len(l.Skipped) - i
			break
		}
		d.Skipped = append(d.Skipped, diagnose.Skipped{Path: naming.Printable(s.Path), Reason: naming.Printable(s.Reason()), Other: s.Other(), Growing: s.Growing})
	}
	for _, a := range l.Absent {
		d.Absent = append(d.Absent, naming.Printable(a.Path))
	}
	return d
}

func rank(s catalog.Skipped) int {
	if s.Other() {
		return 1
	}
	return 0
}

// disk returns the space on the file system that contains dir, or would contain it once created.
func disk(dir string) diagnose.Disk {
	out := diagnose.Disk{Path: dir}
	at, err := filepath.Abs(dir)
	for ; err == nil; at = filepath.Dir(at) {
		if _, missing := os.Stat(at); !errors.Is(missing, fs.ErrNotExist) || at == filepath.Dir(at) {
			break
		}
	}
	if err == nil {
		var free, total int64
		free, total, err = diskspace.Read(at)
		out.Free, out.Total = tensor.Bytes(free), tensor.Bytes(total)
	}
	if err != nil {
		out.Error = err.Error()
	}
	return out
}

// Dial dials the peers, at most maxDials at a time, and returns them with their results.
func Dial(ctx context.Context, cfg Config) []diagnose.Peer {
	if cfg.Dial == nil {
		return nil
	}
	out := append([]diagnose.Peer{}, cfg.Peers[:min(len(cfg.Peers), MaxPeers)]...)
	var group sync.WaitGroup
	turn := make(chan struct{}, maxDials)
	for i := range out {
		group.Go(func() {
			turn <- struct{}{}
			defer func() { <-turn }()
			p := &out[i]
			ctx, cancel := context.WithTimeout(ctx, dialTimeout)
			defer cancel()
			watch := stopwatch.Start()
			if err := cfg.Dial(ctx, *p); err != nil {
				p.Failure, p.Error = Failure(err), err.Error()
				return
			}
			p.RoundTrip = max(watch.Elapsed(), 1)
		})
	}
	group.Wait()
	return out
}

// Failure classifies a dial error.
func Failure(err error) diagnose.Failure {
	var timeout interface{ Timeout() bool }
	var name *net.DNSError
	var op *net.OpError
	switch {
	case oserror.Is(err, syscall.ECONNREFUSED):
		return diagnose.PeerRefused
	case oserror.Is(err, syscall.EHOSTUNREACH, syscall.ENETUNREACH):
		return diagnose.PeerNoRoute
	case errors.As(err, &name) && !name.IsTimeout:
		return diagnose.PeerNoName
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, os.ErrDeadlineExceeded), errors.As(err, &timeout) && timeout.Timeout():
		return diagnose.PeerSilent
	case errors.As(err, &op) && op.Op != "remote error", errors.Is(err, io.EOF):
		return diagnose.PeerOther // the connection broke
	}
	return diagnose.PeerIdentity // connected, but a certificate was rejected
}

// certificate returns the validity period of a PEM certificate file, or zero if it cannot be read.
func certificate(file string) diagnose.Certificate {
	b, err := read(file)
	if err != nil {
		return diagnose.Certificate{}
	}
	block, _ := pem.Decode(b)
	if block == nil {
		return diagnose.Certificate{}
	}
	c, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return diagnose.Certificate{}
	}
	return diagnose.Certificate{From: c.NotBefore, Until: c.NotAfter}
}

// maxFile limits the bytes that are read from a system file.
const maxFile = 64 << 10

func read(file string) ([]byte, error) {
	if file == "" {
		return nil, fs.ErrNotExist
	}
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxFile))
}

func exists(root, file string) bool {
	_, err := os.Stat(filepath.Join(root+"/", file))
	return err == nil
}

// system returns the ID field of /etc/os-release, or "".
func system(root string) string {
	b, err := read(filepath.Join(root+"/", "etc/os-release"))
	if err != nil {
		return ""
	}
	for line := range strings.Lines(string(b)) {
		if id, ok := strings.CutPrefix(strings.TrimSpace(line), "ID="); ok {
			id = strings.Trim(id, `"'`)
			return id[:min(len(id), 32)]
		}
	}
	return ""
}

// container returns the kind of container that this process runs in, or "".
func container(root string) string {
	switch {
	case exists(root, "/var/run/secrets/kubernetes.io/serviceaccount"), os.Getenv("KUBERNETES_SERVICE_HOST") != "" && root == "":
		return "kubernetes"
	case exists(root, "/run/.containerenv"):
		return "podman"
	case exists(root, "/.dockerenv"):
		return "docker"
	}
	// systemd's marker file (systemd.io, container interface).
	b, err := read(filepath.Join(root+"/", "run/systemd/container"))
	if err != nil {
		return ""
	}
	kind := strings.TrimSpace(string(b))
	if strings.HasPrefix(kind, "lxc") {
		return "lxc"
	}
	return cmp.Or(kind[:min(len(kind), 32)], "")
}

// Free returns the bytes that this user can still write to the disk of a folder. It returns
// errors.ErrUnsupported if the system does not report them.
func Free(dir string) (int64, error) {
	free, total, err := diskspace.Read(dir)
	if err == nil && total == 0 {
		err = errors.ErrUnsupported
	}
	return free, err
}

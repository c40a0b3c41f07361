// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"archive/tar"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/child"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/transport/identity"
)

// releasedDigest is the digest that every release gave for the image of checkStoredCluster.
const releasedDigest = "c4e842e6ea0098812aec5cd482e88a9e4c8f8ea1425292c026502ebe1b7f4ec3"

// TestReleasedStateOpens starts this version on the state that each release stored.
//
// Each archive holds the data directories of a coordinator with its agent and of a
// second agent, with deployments of the demo model over both, a client and a ComfyUI
// worker. The subtests run in turn, because all archives name the same ports.
func TestReleasedStateOpens(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, release string
		deployments   []string
		backup        string // restored into a new data directory; empty: the stored one is used
	}{
		{name: "49e9627", release: "49e9627", deployments: []string{"picture"}},
		{name: "35ddda7", release: "35ddda7", deployments: []string{"picture", "shared"}},
		{name: "backup of 35ddda7", release: "35ddda7", deployments: []string{"picture", "shared"}, backup: "cluster.backup"},
		{name: "9163430", release: "9163430", deployments: []string{"picture", "shared"}},
		{name: "d4e30a8", release: "d4e30a8", deployments: []string{"picture", "shared"}},
		{name: "5f943f2", release: "5f943f2", deployments: []string{"picture", "shared"}},
		{name: "e9ab25c", release: "e9ab25c", deployments: []string{"picture", "shared"}},
		{name: "1a1024b", release: "1a1024b", deployments: []string{"picture", "shared"}},
		{name: "backup of 1a1024b", release: "1a1024b", deployments: []string{"picture", "shared"}, backup: "cluster.backup"},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			unpack(t, filepath.Join("testdata", "released", c.release+".tar.gz"), dir)
			data := filepath.Join(dir, "data")
			if c.backup != "" {
				data = filepath.Join(dir, "restored")
				distorch(t, data, "restore", filepath.Join(dir, c.backup))
			}
			stopSecond := checkStoredCluster(t, data, filepath.Join(dir, "agent2"), c.deployments)
			checkMigrated(t, data, filepath.Join(dir, "agent2"))
			if c.name == "49e9627" { // one running cluster is enough
				checkDoctorReport(t, data)
				stopSecond()
				checkDoctorReportsMissingNode(t, data)
			}
		})
	}
}

// checkStoredCluster starts both nodes on their data directories. It checks that
// each deployment gives the released digest and that the other records are listed.
func checkStoredCluster(t *testing.T, data, agentData string, deployments []string) (stopSecond func()) {
	t.Helper()
	demo, err := filepath.Abs(filepath.Join("..", "..", "demo"))
	if err != nil {
		t.Fatal(err)
	}
	startDistorch(t, "up", "--data-dir", data, "--name", "first", "--models", demo, "--threads", "1",
		"--listen", "127.0.0.1:27801", "--etcd-listen", "127.0.0.1:27802", "--agent-listen", "127.0.0.1:27800", "--comfy-listen", "127.0.0.1:27803")
	stopSecond = startDistorch(t, "agent", "--data-dir", agentData, "--name", "second", "--models", demo, "--threads", "1", "--listen", "127.0.0.1:27810")

	// The leader's lease of the version that stored this has to end first.
	ctx, cancel := context.WithTimeoutCause(t.Context(), 3*time.Minute, errors.New("the stored deployments were not ready in 3 minutes"))
	defer cancel()
	for _, name := range deployments {
		awaitStored(ctx, t, data, name)
		var runs []struct {
			Digest string `json:"digest"`
		}
		out := distorch(t, data, "run", name, "--prompt", "large red circle on blue", "--seed", "7", "--steps", "8", "-o", "json")
		if err := json.Unmarshal(out, &runs); err != nil || len(runs) != 1 || runs[0].Digest != releasedDigest {
			t.Errorf("%s: %+v (%v), the release gave the digest %s", name, runs, err, releasedDigest)
		}
	}
	for _, c := range []struct {
		command string
		want    []string
	}{
		{"nodes", []string{"first", "second"}},
		{"token list", []string{"studio"}},
		{"comfy list", []string{"127.0.0.1-27899"}},
		{"models", []string{"demo.safetensors"}},
	} {
		got := string(distorch(t, data, strings.Fields(c.command)...))
		for _, w := range c.want {
			if !strings.Contains(got, w) {
				t.Errorf("%s lacks %s:\n%s", c.command, w, got)
			}
		}
	}
	return stopSecond
}

// checkMigrated checks that both data directories and the running coordinator's etcd have the current storage version.
func checkMigrated(t *testing.T, data, agentData string) {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dir, err := identity.OpenDir(data)
	must(err)
	creds, err := dir.Load(identity.SlotCoordinator)
	must(err)
	st, err := store.Open(t.Context(), store.Config{
		Endpoints: []string{"https://127.0.0.1:27802"}, TLS: creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}}),
	})
	must(err)
	defer st.Close()
	for _, place := range []storageversion.Place{storageversion.InDir(data), storageversion.InDir(agentData), st.Storage()} {
		if r, err := place.Read(t.Context(), storageversion.Current); err != nil || !r.IsCurrent() {
			t.Errorf("%s has the record %+v (%v), want the current storage version", place.Name, r, err)
		}
	}
}

// command is this test's binary as distorch; see TestMain.
func command(ctx context.Context, args ...string) (*exec.Cmd, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, self)
	cmd.Args = append([]string{"distorch"}, args...)
	cmd.Env = append(os.Environ(), cluster.FixedRates)
	return cmd, nil
}

// startDistorch runs a command until stop is called or the test ends.
func startDistorch(t *testing.T, args ...string) (stop func()) {
	t.Helper()
	cmd, err := command(context.Background(), args...)
	if err != nil {
		t.Fatal(err)
	}
	p, err := child.Start(args[0], cmd, filepath.Join(t.TempDir(), args[0]+".log"), nil)
	if err != nil {
		t.Fatal(err)
	}
	stop = sync.OnceFunc(func() {
		if t.Failed() {
			t.Log(strings.Join(p.Tail(20), "\n"))
		}
		if err := p.Stop(30 * time.Second); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(stop)
	return stop
}

// distorch is what a command prints.
func distorch(t *testing.T, data string, args ...string) []byte {
	t.Helper()
	cmd, err := command(t.Context(), append([]string{"--data-dir", data}, args...)...)
	if err != nil {
		t.Fatal(err)
	}
	var said strings.Builder
	cmd.Stderr = &said
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("distorch %v: %v\n%s", args, err, &said)
	}
	return out
}

func awaitStored(ctx context.Context, t *testing.T, data, name string) {
	t.Helper()
	tick := time.NewTicker(200 * time.Millisecond)
	defer tick.Stop()
	for {
		cmd, err := command(ctx, "--data-dir", data, "status", name, "-o", "json")
		if err != nil {
			t.Fatal(err)
		}
		var status []struct {
			Ready   bool   `json:"ready"`
			Message string `json:"message"`
		}
		if out, err := cmd.Output(); err == nil && json.Unmarshal(out, &status) == nil && len(status) == 1 && status[0].Ready {
			return
		}
		select {
		case <-ctx.Done():
			t.Fatalf("%v; last status: %+v", context.Cause(ctx), status)
		case <-tick.C:
		}
	}
}

// unpack unpacks an archive of this repository into dir.
func unpack(t *testing.T, path, dir string) {
	t.Helper()
	f, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	z, err := gzip.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	for r := tar.NewReader(z); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		if err == nil {
			err = unpackOne(r, h, filepath.Join(dir, filepath.FromSlash(h.Name)))
		}
		if err != nil {
			t.Fatal(fmt.Errorf("unpack %s: %w", path, err))
		}
	}
}

func unpackOne(r io.Reader, h *tar.Header, to string) error {
	if h.Typeflag == tar.TypeDir {
		return os.MkdirAll(to, 0o700)
	}
	out, err := os.OpenFile(to, os.O_CREATE|os.O_WRONLY|os.O_EXCL, h.FileInfo().Mode().Perm())
	if err != nil {
		return err
	}
	_, err = io.Copy(out, r)
	return errors.Join(err, out.Close())
}

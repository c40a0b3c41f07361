// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/distorch/distorch/agent/engine/torch/torchtest"
)

// The worker computes graphs from clients, so it must not be handed any secret of its agent.
func TestPyTorchWorkerHoldsNoKeys(t *testing.T) {
	dir := t.TempDir()
	python, pidFile := filepath.Join(dir, "python"), filepath.Join(dir, "pids")
	script := fmt.Sprintf("#!/bin/sh\necho $$ >> '%s'\nexec '%s' \"$@\"\n", pidFile, torchtest.Python(t))
	if err := os.WriteFile(python, []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	cfg := testConfig(t.TempDir())
	cfg.Agent.Engine, cfg.Agent.Torch.Python = "torch", python
	secret := token(t, operator(t, startCoordinator(t, testConfig(t.TempDir()))))
	for _, name := range []string{"DISTORCH_JOIN", "HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "COMFY_API_KEY", "etcd_password"} {
		t.Setenv(name, secret)
	}
	t.Setenv("REGISTRY_URL", "https://user:"+secret+"@registry.invalid")
	t.Setenv("HSA_OVERRIDE_GFX_VERSION", "11.0.0")
	// A service manager or a shell may pass a secret in a descriptor without close-on-exec.
	inherited, err := unix.Open(filepath.Join(cfg.DataDir, "credential"), unix.O_CREAT|unix.O_RDWR, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(inherited)
	startAgentWith(t, "den", secret, cfg)

	pids, err := os.ReadFile(pidFile)
	if err != nil {
		t.Fatal(err)
	}
	workers := 0
	for pid := range strings.FieldsSeq(string(pids)) {
		if environment, err := os.ReadFile("/proc/" + pid + "/environ"); err == nil { // Others have ended.
			workers++
			arguments, err := os.ReadFile("/proc/" + pid + "/cmdline")
			if err != nil {
				t.Fatal(err)
			}
			for item := range strings.SplitSeq(string(environment)+string(arguments), "\x00") {
				if strings.Contains(item, secret) || strings.Contains(item, cfg.DataDir) {
					t.Errorf("the worker has %q", item)
				}
			}
			if !strings.Contains(string(environment), "HSA_OVERRIDE_GFX_VERSION=11.0.0") {
				t.Error("the worker lacks a setting of the GPU's driver")
			}
			checkWorkerDescriptors(t, pid)
		}
	}
	if workers == 0 {
		t.Fatal("the agent has no worker")
	}
}

// checkWorkerDescriptors allows pipes, devices, shared buffers and the one socket to the agent.
func checkWorkerDescriptors(t *testing.T, pid string) {
	t.Helper()
	links, err := filepath.Glob("/proc/" + pid + "/fd/*")
	if err != nil || len(links) < 4 {
		t.Fatalf("descriptors %v: %v", links, err)
	}
	for _, link := range links {
		target, err := os.Readlink(link)
		isAllowed := strings.HasPrefix(target, "socket:") && filepath.Base(link) == "3"
		for _, prefix := range []string{"pipe:", "anon_inode:", "/dev/", "/memfd:distorch"} {
			isAllowed = isAllowed || strings.HasPrefix(target, prefix)
		}
		if err == nil && !isAllowed {
			t.Errorf("the worker has %s open as %s", target, link)
		}
	}
}

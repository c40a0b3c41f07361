// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package main

import (
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// output runs a command and returns what it prints.
func (s batchSite) output(args string) string {
	s.start("output", strings.Fields(args)...).Wait()
	return s.read("output")
}

func TestEndpointWaitsForWorkers(t *testing.T) {
	s := newBatchSite(t)
	for name, content := range map[string]string{"secret.txt": "hunter2\n", "plain.json": `{
"1": {"class_type": "EmptyImage", "inputs": {"width": 8, "height": 8, "batch_size": 1, "color": 0}},
"2": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "plain"}}}`} {
		if err := os.WriteFile(filepath.Join(s.dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	addWorker := func(name string) *comfyworker.Worker {
		w, err := comfyworker.Start(comfyworker.Config{Intercept: func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Header.Get("Authorization") != "Bearer hunter2" {
					w.WriteHeader(http.StatusUnauthorized)
					return
				}
				next.ServeHTTP(w, r)
			})
		}})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(w.Kill)
		s.expect(s.start("log", "comfy", "add", w.URL(), "--name", name, "--bearer-token-file", "secret.txt"), 0, "worker "+name)
		return w
	}
	coordinator := s.startCoordinator()
	s.await(s.read, "coordinator.log", "ComfyUI remote worker endpoint at http://"+s.ports[3])
	s.await(s.read, "coordinator.log", "service install coordinator")
	submit := s.start("submit.log", "comfy", "submit", "plain.json", "--out", "first")
	s.await(s.read, "submit.log", "waiting for a worker")
	w := addWorker("den")
	s.await(s.read, "submit.log", "1 file downloaded")
	submit.Wait()

	w.Kill()
	shown := s.read("coordinator.log")
	coordinator.Process.Kill()
	coordinator.Wait()
	s.startCoordinator()
	s.await(s.read, "coordinator.log", "ComfyUI remote worker endpoint at")
	s.start("submit.log", "comfy", "submit", "plain.json", "--vary", "1.color=1,2", "--out", "second")
	for _, command := range []string{"status", "comfy list"} {
		s.await(s.output, command, "ComfyUI queue: 2 prompts cannot start: worker den does not answer.")
	}
	s.await(s.output, "doctor --cluster", "2 prompts cannot start")
	s.await(s.read, "submit.log", "Worker den does not answer.")
	addWorker("attic")
	s.await(s.read, "submit.log", "2 files downloaded")
	shown += s.output("comfy list -o json") + s.output("comfy queue -o json") + s.output("events --all -o json") + s.read("coordinator.log")
	if strings.Contains(shown, "hunter2") {
		t.Errorf("the token is in:\n%s", shown)
	}
}

func TestAgentWithTakenPortDoesNotJoin(t *testing.T) {
	s := newBatchSite(t)
	s.startCoordinator()
	s.await(s.read, "coordinator.log", "coordinator ready")
	s.expect(s.start("log", "token", "create", "--out", "token.txt"), 0, "")
	address, err := cluster.FreeAddress(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	taken, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	s.expect(s.start("log", "agent", "--data-dir", "agent", "--name", "attic", "--join-file", "token.txt", "--listen", address, "--health-listen", ""), 1, "choose another with --listen")
	if nodes := s.output("nodes"); strings.Contains(nodes, "attic") {
		t.Errorf("the agent has joined:\n%s", nodes)
	}
}

func TestRemovedAgentNamesTheFix(t *testing.T) {
	s := newBatchSite(t)
	s.startCoordinator()
	s.await(s.read, "coordinator.log", "coordinator ready")
	s.expect(s.start("log", "token", "create", "--out", "token.txt"), 0, "")
	address, err := cluster.FreeAddress(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	args := []string{"agent", "--data-dir", "agent", "--name", "attic", "--listen", address, "--health-listen", ""}
	agent := s.start("log", append(args, "--join-file", "token.txt")...)
	s.await(s.output, "nodes", " ready ")
	s.output("nodes remove attic")
	const want = "distorch: the cluster refuses this node, which was removed or is missing from a restored backup; " +
		"to add it again, run `distorch token create` on a coordinator, and start this agent with --join and the new token\n"
	s.expect(agent, 1, want)
	s.expect(s.start("log", args...), 1, want)

	s.expect(s.start("log", "token", "create", "--out", "new.txt"), 0, "")
	s.start("log", append(args, "--join", strings.TrimSpace(s.read("new.txt")))...)
	s.await(s.output, "nodes", " ready ")
}

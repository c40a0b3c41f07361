// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/test/support/comfyworker"
)

const batchWorkflow = `{
"1": {"class_type": "LoadImage", "inputs": {"image": "cat.png"}},
"2": {"class_type": "Noise", "inputs": {"image": ["1", 0], "seed": 0, "text": ""}, "_meta": {"title": "Style"}},
"3": {"class_type": "SaveImage", "inputs": {"images": ["2", 0], "filename_prefix": "batch"}}}`

// batchSite runs distorch processes in one folder, against a real coordinator.
type batchSite struct {
	*testing.T
	dir   string
	ports []string // coordinator, etcd, etcd's peers, ComfyUI's API
}

// start runs a command in the background. Its output goes to a file with the given name.
func (s batchSite) start(log string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(s.Context(), "distorch", args...)
	out, err := os.Create(filepath.Join(s.dir, log))
	if err != nil {
		s.Fatal(err)
	}
	defer out.Close()
	cmd.Dir, cmd.Stdout, cmd.Stderr = s.dir, out, out
	cmd.Env = append(os.Environ(), cluster.FixedRates, "DISTORCH_DATA_DIR="+filepath.Join(s.dir, "data"), "DISTORCH_CLIENT_COORDINATOR="+s.ports[0])
	if err := cmd.Start(); err != nil {
		s.Fatal(err)
	}
	s.Cleanup(func() { cmd.Wait() })
	return cmd
}

func (s batchSite) read(name string) string {
	content, _ := os.ReadFile(filepath.Join(s.dir, name))
	return string(content)
}

// expect waits for a command that writes to the file "log", and checks its exit code and output.
func (s batchSite) expect(cmd *exec.Cmd, code int, want string) {
	s.Helper()
	defer time.AfterFunc(2*time.Minute, func() { cmd.Process.Kill() }).Stop()
	cmd.Wait()
	if got := s.read("log"); cmd.ProcessState.ExitCode() != code || !strings.Contains(got, want) {
		s.Fatalf("%v: %v, want exit code %d and %q in:\n%s\n%s", cmd.Args, cmd.ProcessState, code, want, got, s.read("coordinator.log"))
	}
}

// get returns an answer of ComfyUI's API, or as much of it as has arrived.
func (s batchSite) get(path string) string {
	res, err := http.Get("http://" + s.ports[3] + path)
	if err != nil {
		return ""
	}
	defer res.Body.Close()
	body, _ := io.ReadAll(res.Body)
	return string(body)
}

// await polls until read(name) contains want.
func (s batchSite) await(read func(string) string, name, want string) {
	s.Helper()
	poll, deadline := time.Tick(20*time.Millisecond), time.After(2*time.Minute)
	for !strings.Contains(read(name), want) {
		select {
		case <-poll:
		case <-deadline:
			s.Fatalf("%s lacks %q:\n%s\n%s", name, want, s.read("log"), s.read("coordinator.log"))
		}
	}
}

func (s batchSite) startCoordinator() *exec.Cmd {
	return s.start("coordinator.log", "coordinator", "--no-mdns", "--health-listen", "", "--ready-file", "ready",
		"--listen", s.ports[0], "--etcd-listen", s.ports[1], "--etcd-peer-listen", s.ports[2], "--comfy-listen", s.ports[3])
}

func newBatchSite(t *testing.T) batchSite {
	s := batchSite{T: t, dir: t.TempDir()}
	for range 4 {
		address, err := cluster.FreeAddress(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		s.ports = append(s.ports, address)
	}
	for name, content := range map[string]string{"w.json": batchWorkflow, "cat.png": "a cat", "lines.txt": "\ufeffred, shiny\r\n=blue\r\n\r\n"} {
		if err := os.WriteFile(filepath.Join(s.dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

// TestSubmitSurvivesAKilledCoordinator follows one batch through Ctrl-C, SIGKILL, a failure and a retry.
func TestSubmitSurvivesAKilledCoordinator(t *testing.T) {
	t.Parallel()
	s, proceed := newBatchSite(t), make(chan struct{})
	var runs atomic.Int32
	worker, err := comfyworker.Start(comfyworker.Config{
		Classes: map[string]json.RawMessage{"Noise": []byte(`{"input":{"required":{"image":["IMAGE"],"seed":["INT",{"min":0}],"text":["STRING"]}},"output":["IMAGE"]}`)},
		Node: func(ctx context.Context, n comfyworker.Node, _ int) error {
			if n.Class != "Noise" {
				return nil
			}
			switch runs.Add(1) {
			case 3:
				select {
				case <-proceed:
				case <-ctx.Done():
				}
			case 5:
				return errors.New("out of memory")
			}
			return nil
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(worker.Kill)
	coordinator := s.startCoordinator()
	s.await(s.read, "ready", "}")
	s.expect(s.start("log", "comfy", "add", worker.URL()), 0, "worker")
	s.await(s.get, "/object_info/Noise", "IMAGE") // a batch is refused until the dispatcher has connected
	s.expect(s.start("log", "token", "create", "--client", "studio", "--out", "line.txt"), 0, "")
	submit := strings.Fields("comfy submit w.json --seeds 1..3 --vary Style.text=@lines.txt --out out --connection-file line.txt")

	first := s.start("log", submit...)
	s.await(s.read, "out/0002.png", "PNG")
	first.Process.Signal(os.Interrupt)
	s.expect(first, 130, "stays on the cluster")

	second := s.start("log", submit...)
	s.await(s.read, "log", "is running: 2 of 6 done")
	coordinator.Process.Kill()
	s.await(s.read, "log", "waiting for the coordinator")
	close(proceed)
	coordinator.Wait()
	s.startCoordinator()
	s.expect(second, 1, "5 of 6 done, 1 failed; 3 files downloaded")
	s.await(s.read, "out/results.csv", "node 2 (Noise): out of memory")

	var report struct{ Batch struct{ ID string } }
	if err := json.Unmarshal([]byte(s.read("out/results.json")), &report); err != nil {
		t.Fatal(err)
	}
	s.expect(s.start("log", "comfy", "batches", "retry", report.Batch.ID), 0, "of 6 done")
	s.expect(s.start("log", append(submit, "-o", "json")...), 0, `"downloaded": 1`)
	s.await(s.read, "out/results.csv", "5,done,0005.png,'=blue,2,")
	s.expect(s.start("log", "comfy", "batches"), 0, "6/6")
	images := map[string]bool{}
	for i := range 6 {
		images[s.read(fmt.Sprintf("out/%04d.png", i+1))] = true
	}
	if len(images) != 6 || images[""] || runs.Load() != 7 {
		t.Errorf("%d distinct images from %d runs, want 6 from 7", len(images), runs.Load())
	}
}

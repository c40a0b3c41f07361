// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build s3

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"mime/multipart"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/test/support/comfyworker"
)

// coordinator is one process of the program, with its ports on loopback.
type coordinator struct {
	t       *testing.T
	dir     string
	ports   []string // control, etcd, etcd's peers, ComfyUI API
	process *exec.Cmd
}

func newCoordinator(t *testing.T) *coordinator {
	ports, err := freePorts(t.Context(), 4)
	if err != nil {
		t.Fatal(err)
	}
	c := &coordinator{t: t, dir: t.TempDir(), ports: ports}
	t.Cleanup(func() {
		c.kill()
		if log, _ := os.ReadFile(filepath.Join(c.dir, "log")); t.Failed() {
			t.Logf("log of coordinator %s:\n%s", ports[0], log)
		}
	})
	return c
}

func (c *coordinator) address(port int) string { return "127.0.0.1:" + c.ports[port] }

func (c *coordinator) command(args ...string) *exec.Cmd {
	return exec.Command(os.Getenv("DISTORCH_BIN"), append(args, "--data-dir", filepath.Join(c.dir, "data"))...)
}

func (c *coordinator) run(args ...string) string {
	c.t.Helper()
	out, err := c.command(args...).CombinedOutput()
	if err != nil {
		c.t.Fatalf("distorch %v: %v\n%s", args, err, out)
	}
	return string(out)
}

func (c *coordinator) start(withBucket bool, args ...string) {
	c.t.Helper()
	ready := filepath.Join(c.t.TempDir(), "ready")
	log, err := os.OpenFile(filepath.Join(c.dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		c.t.Fatal(err)
	}
	defer log.Close()
	c.process = c.command(append([]string{"coordinator", "--address", "127.0.0.1", "--listen", c.address(0), "--etcd-listen", c.address(1), "--ready-file", ready}, args...)...)
	c.process.Env = append(os.Environ(), "DISTORCH_COORDINATOR_NO_MDNS=true", "DISTORCH_HEALTH_LISTEN=127.0.0.1:0",
		"DISTORCH_COORDINATOR_ETCD_PEER_LISTEN="+c.address(2), "DISTORCH_COMFY_LISTEN="+c.address(3))
	if withBucket {
		c.process.Env = append(c.process.Env, "DISTORCH_COMFY_S3_ENDPOINT="+os.Getenv("S3_TEST_ENDPOINT"), "DISTORCH_COMFY_S3_BUCKET="+os.Getenv("S3_TEST_BUCKET"))
	}
	c.process.Stdout, c.process.Stderr = log, log
	if err := c.process.Start(); err != nil {
		c.t.Fatal(err)
	}
	eventually(c.t, "the coordinator is ready", func() bool {
		_, err := os.Stat(ready)
		return err == nil
	})
}

func (c *coordinator) kill() {
	if c.process != nil && c.process.Process != nil {
		c.process.Process.Kill()
		c.process.Wait()
		c.process = nil
	}
}

// request returns the body of a response from the ComfyUI API, and whether its status is 200.
func (c *coordinator) request(method, path, contentType, body string) (string, bool) {
	request, _ := http.NewRequestWithContext(c.t.Context(), method, "http://"+c.address(3)+path, strings.NewReader(body))
	request.Header.Set("Content-Type", contentType)
	response, err := (&http.Client{Timeout: time.Minute}).Do(request)
	if err != nil {
		return err.Error(), false
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	return string(text), err == nil && response.StatusCode == http.StatusOK
}

func (c *coordinator) post(path, contentType, body string) string {
	c.t.Helper()
	text, ok := c.request(http.MethodPost, path, contentType, body)
	if !ok {
		c.t.Fatalf("POST %s: %s", path, text)
	}
	return text
}

// get retries, because a change of dispatcher interrupts the API.
func (c *coordinator) get(path string) (text string) {
	c.t.Helper()
	eventually(c.t, "GET "+path+" succeeds", func() (ok bool) {
		text, ok = c.request(http.MethodGet, path, "", "")
		return ok
	})
	return text
}

func (c *coordinator) upload(name string) {
	var form bytes.Buffer
	w := multipart.NewWriter(&form)
	part, _ := w.CreateFormFile("image", name)
	io.WriteString(part, "content of "+name)
	w.Close()
	c.post("/api/upload/image", w.FormDataContentType(), form.String())
}

// submit uploads an image and queues a prompt that needs it. It returns the prompt's id.
func (c *coordinator) submit(n int) string {
	c.upload(fmt.Sprintf("in%d.png", n))
	var accepted struct {
		ID string `json:"prompt_id"`
	}
	json.Unmarshal([]byte(c.post("/api/prompt", "application/json", `{"prompt": `+graphOf(n)+"}")), &accepted)
	return accepted.ID
}

func graphOf(n int) string {
	return fmt.Sprintf(`{
		"1": {"class_type": "LoadImage", "inputs": {"image": "in%d.png"}},
		"9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "farm"}}}`, n)
}

type historyEntry struct {
	Outputs map[string]struct{ Images []struct{ Filename string } }
	Status  struct {
		Text string `json:"status_str"`
	}
}

func (c *coordinator) awaitHistory(entries int) (history map[string]historyEntry) {
	c.t.Helper()
	eventually(c.t, fmt.Sprint(entries, " prompts have ended"), func() bool {
		json.Unmarshal([]byte(c.get("/api/history")), &history)
		return len(history) >= entries
	})
	return history
}

func eventually(t *testing.T, condition string, isMet func() bool) {
	t.Helper()
	for poll, deadline := time.Tick(100*time.Millisecond), time.After(time.Minute); !isMet(); {
		select {
		case <-poll:
		case <-deadline:
			t.Fatalf("timed out before %s", condition)
		}
	}
}

// gate holds prompts on the workers.
type gate struct {
	passes  chan struct{} // one for each prompt that may end
	started atomic.Int32
}

func (g *gate) addWorker(c *coordinator, name string) {
	w, err := comfyworker.Start(comfyworker.Config{
		Files: map[string][]string{"LoadImage.image": {"example.png"}},
		Node: func(ctx context.Context, n comfyworker.Node, _ int) error {
			if n.Class == "SaveImage" {
				g.started.Add(1)
				select {
				case <-g.passes:
				case <-ctx.Done():
				}
			}
			return ctx.Err()
		},
	})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(w.Kill)
	c.run("comfy", "add", w.URL(), "--name", name)
}

// TestS3Coordinators moves a queue from the folder to a bucket, adds two coordinators, and kills the dispatcher.
func TestS3Coordinators(t *testing.T) {
	const prompts = 12
	all := []*coordinator{newCoordinator(t), newCoordinator(t), newCoordinator(t)}
	first, workers := all[0], &gate{passes: make(chan struct{}, prompts)}
	first.start(false)
	workers.addWorker(first, "a")
	workers.addWorker(first, "b")
	eventually(t, "a worker is connected", func() bool { return strings.Contains(first.get("/api/object_info"), "SaveImage") })
	first.post("/userdata/workflows%2Ffolder.json", "", "saved in the folder")
	workers.passes <- struct{}{}
	ids := []string{first.submit(0)}
	first.awaitHistory(1)
	ids = append(ids, first.submit(1), first.submit(2), first.submit(3))

	first.kill()
	first.start(true)
	first.awaitHistory(1)
	token := filepath.Join(t.TempDir(), "token")
	first.run("token", "create", "--for-coordinator", "--uses", "2", "--out", token)
	all[1].start(true, "--join-file", token)
	all[2].start(true, "--join-file", token)
	eventually(t, "three coordinators vote", func() bool { return strings.Count(first.run("coordinators", "-o", "json"), `"votes": true`) == 3 })
	for len(ids) < prompts {
		ids = append(ids, all[len(ids)%3].submit(len(ids)))
	}
	all[1].post("/settings/theme", "application/json", `"dark"`)
	eventually(t, "both workers run a prompt", func() bool { return workers.started.Load() == 3 })

	first.kill() // the dispatcher, because it was the only coordinator
	killed := time.Now()
	workers.passes <- struct{}{} // one prompt ends while no coordinator dispatches
	all[1].get("/api/prompt")
	t.Logf("the API served again %v after the kill", time.Since(killed).Round(time.Millisecond))
	close(workers.passes)
	for _, c := range all[1:] {
		requireResults(t, c, ids)
		if c.get("/userdata/workflows%2Ffolder.json") != "saved in the folder" || c.get("/settings/theme") != `"dark"` {
			t.Error("user data did not follow the dispatcher")
		}
	}
	if n := workers.started.Load(); n != prompts {
		t.Errorf("the workers ran %d prompts, want %d", n, prompts)
	}
	for _, c := range all {
		log, _ := os.ReadFile(filepath.Join(c.dir, "log"))
		if bytes.Contains(log, []byte(os.Getenv("AWS_SECRET_ACCESS_KEY"))) || bytes.Contains(log, []byte(os.Getenv("AWS_ACCESS_KEY_ID"))) {
			t.Error("a log holds a credential")
		}
	}
}

// requireResults checks that each prompt has ended once, with an image of its own.
func requireResults(t *testing.T, c *coordinator, ids []string) {
	history, names := c.awaitHistory(len(ids)), map[string]bool{}
	for _, id := range ids {
		images := history[id].Outputs["9"].Images
		if history[id].Status.Text != "success" || len(images) != 1 || names[images[0].Filename] {
			t.Fatalf("prompt %s: %s", id, c.get("/api/history/"+id))
		}
		names[images[0].Filename] = true
		if !strings.HasPrefix(c.get("/api/view?filename="+url.QueryEscape(images[0].Filename)), "\x89PNG") {
			t.Errorf("%s is not an image", images[0].Filename)
		}
	}
	if queue := c.get("/api/queue"); len(history) != len(ids) || strings.Contains(queue, "SaveImage") {
		t.Errorf("%d history entries for %d prompts, and the queue has %s", len(history), len(ids), queue)
	}
}

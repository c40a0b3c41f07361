// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	comfyversion "github.com/distorch/distorch/coordinator/comfy/internal/version"
)

// asked makes a request and returns the status and the answer.
func asked(t *testing.T, method, url, body string, header http.Header) (int, http.Header, string) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	for k := range header {
		req.Header.Set(k, header.Get(k))
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, resp.Header, string(b)
}

// within is the value at a path of names in a JSON text, as JSON.
func within(t *testing.T, text string, names ...string) string {
	t.Helper()
	v, err := compact([]byte(text))
	for _, name := range names {
		var o *object
		if o, err = readObject(v); err != nil {
			break
		}
		if v = firstOf(o, name); v == nil {
			v = encode(nil)
		}
	}
	if err != nil {
		t.Fatalf("%v at %v of %s", err, names, text)
	}
	return string(v)
}

const picture = `{"1":{"class_type":"EmptyImage","inputs":{"width":64,"height":64,"batch_size":1,"color":%d}},"2":{"class_type":"PreviewImage","inputs":{"images":["1",0]}}}`

// TestPromptIDs: clients that send null are told apart, and an id that no route of
// the newer ComfyUI takes is refused.
func TestPromptIDs(t *testing.T) {
	for _, version := range []string{"0.3.64", "0.24.0", "0.25.0", ""} {
		b := newFake(t, 1, succeed)
		b.version = version
		if version == "" {
			b.version = "unknown"
		}
		s, base := serve(t, Config{Backend: b})
		seen := map[string]bool{}
		for i, id := range []string{`,"prompt_id":null`, `,"prompt_id":null`, ``} {
			status, _, body := asked(t, "POST", base+"/prompt", `{"prompt":`+fmt.Sprintf(picture, i)+id+`}`, nil)
			given, _ := asText(jsontext.Value(within(t, body, "prompt_id")))
			if status != http.StatusOK || !uuidText.MatchString(given) || seen[given] {
				t.Fatalf("%s: %d %s", version, status, body)
			}
			seen[given] = true
			waitRecord(t, s, given)
		}
		canonical := comfyversion.Parse(b.version) >= comfyversion.WithCanonicalIDs
		for _, id := range []string{`"job-1"`, `"9A2F3C00-0000-4000-8000-000000000001"`, `"9a2f3c00000040008000000000000001"`, `7`, `""`} {
			status, _, body := asked(t, "POST", base+"/prompt", `{"prompt":`+fmt.Sprintf(picture, 9)+`,"prompt_id":`+id+`}`, nil)
			if refused := status == http.StatusBadRequest && within(t, body, "error", "type") == `"invalid_prompt_id"`; refused != canonical {
				t.Errorf("%s: id %s: %d %s", version, id, status, body)
			}
		}
		if !canonical { // an id that was taken is one to cancel
			if status, _, body := asked(t, "POST", base+"/api/jobs/cancel", `{"job_ids":["job-1"]}`, nil); status != http.StatusOK {
				t.Errorf("%s: cancel: %d %s", version, status, body)
			}
		}
	}
}

// TestExtraData has what newer releases add to it.
func TestExtraData(t *testing.T) {
	b := newFake(t, 1, succeed)
	b.version = "0.33.0"
	s, base := serve(t, Config{Backend: b})
	before := time.Now().UnixMilli()
	_, _, body := asked(t, "POST", base+"/prompt", `{"prompt":`+fmt.Sprintf(picture, 1)+`,"extra_data":{"api_key_comfy_org":"secret"}}`, http.Header{"Comfy-Usage-Source": {"comfy-cli"}})
	id, _ := asText(jsontext.Value(within(t, body, "prompt_id")))
	waitRecord(t, s, id)
	_, _, body = asked(t, "GET", base+"/api/jobs/"+id, "", nil)
	extra := within(t, body, "workflow", "extra_data")
	if at := milliseconds(jsontext.Value(within(t, extra, "create_time"))); at < before || at > time.Now().UnixMilli() || within(t, extra, "comfy_usage_source") != `"comfy-cli"` || strings.Contains(extra, "secret") {
		t.Errorf("extra_data %s", extra)
	}
}

func TestMissingNode(t *testing.T) {
	b := newFake(t, 1, succeed)
	b.version = "0.33.0"
	_, base := serve(t, Config{Backend: b})
	for prompt, want := range map[string]string{
		`{"7":{"class_type":"Dream","inputs":{},"_meta":{"title":"My dream"}}}`: `{"node_id":"7","class_type":"Dream","node_title":"My dream"}`,
		`{"7":{"class_type":"Dream","inputs":{}}}`:                              `{"node_id":"7","class_type":"Dream","node_title":"Dream"}`,
		`{"7":{"inputs":{}}}`: `{"node_id":"7","class_type":null,"node_title":null}`,
		`{"7":[]}`:            `{"node_id":"7","class_type":null,"node_title":null}`,
	} {
		status, _, body := asked(t, "POST", base+"/prompt", `{"prompt":`+prompt+`}`, nil)
		if status != http.StatusBadRequest || within(t, body, "error", "type") != `"missing_node_type"` || within(t, body, "error", "extra_info") != want {
			t.Errorf("%s: %d %s", prompt, status, body)
		}
	}
}

// ring is a prompt of n nodes in a circle, and an output that hangs on it.
func ring(n int) string {
	var b strings.Builder
	b.WriteString(`{"out":{"class_type":"PreviewImage","inputs":{"images":["0",0]}}`)
	for i := range n {
		fmt.Fprintf(&b, `,"%d":{"class_type":"ImageInvert","inputs":{"image":["%d",0]}}`, i, (i+1)%n)
	}
	return b.String() + "}"
}

func TestCycles(t *testing.T) {
	b := newFake(t, 1, succeed)
	b.version = "0.33.0"
	_, base := serve(t, Config{Backend: b})
	status, _, body := asked(t, "POST", base+"/prompt", `{"prompt":`+ring(2)+`}`, nil)
	if status != http.StatusBadRequest || within(t, body, "error", "type") != `"prompt_outputs_failed_validation"` {
		t.Fatalf("%d %s", status, body)
	}
	for _, id := range []string{"0", "1"} {
		errors, _ := elements(jsontext.Value(within(t, body, "node_errors", id, "errors")))
		if len(errors) != 1 || within(t, string(errors[0]), "type") != `"dependency_cycle"` ||
			within(t, string(errors[0]), "details") != `"0 (ImageInvert) -> 1 (ImageInvert) -> 0 (ImageInvert)"` ||
			within(t, string(errors[0]), "extra_info") != `{"node_id":"`+id+`","cycle_nodes":["0","1"]}` {
			t.Errorf("node %s: %s", id, errors)
		}
	}
	if status, _, body = asked(t, "POST", base+"/prompt", `{"prompt":`+ring(5000)+`}`, nil); status != http.StatusBadRequest || len(body) > 1<<20 || !strings.Contains(body, "4968 more") {
		t.Errorf("a long one: %d, %d bytes", status, len(body))
	}
}

// TestJobsShow holds a job's summary against outputs of all kinds.
func TestJobsShow(t *testing.T) {
	long := strings.Repeat("ä", maxPreviewText+1)
	for _, tc := range []struct{ name, outputs, want string }{
		{"a text alone", `{"5":{"text":["a cat"]}}`, `0 0 {"content":"a cat","nodeId":"5","mediaType":"text"}`},
		{"a long text", `{"5":{"text":["` + long + `"]}}`, `0 0 {"content":"` + long[:2*maxPreviewText] + `","truncated":true,"nodeId":"5","mediaType":"text"}`},
		{"a text before a picture", `{"5":{"text":["x"]},"6":{"images":[{"filename":"a.png","type":"temp"}]}}`, `1 1 {"filename":"a.png","type":"temp","nodeId":"6","mediaType":"images"}`},
		{"the name of a 3D model", `{"5":{"result":["m.GLB",null]}}`, `1 1 {"filename":"m.GLB","type":"output","subfolder":"","mediaType":"3d","nodeId":"5"}`},
		{"a saved text and a temporary clip", `{"5":{"files":[{"filename":"a.md","type":"output"}]},"6":{"gifs":[{"filename":"a.webm","format":"video/webm","type":"temp"}]}}`, `2 2 {"filename":"a.webm","format":"video/webm","type":"temp","nodeId":"6","mediaType":"gifs"}`},
		{"a latent", `{"5":{"latents":[{"filename":"a.latent","type":"output"}],"animated":[true]}}`, `1 0 null`},
	} {
		o, err := readObject(mustCompact(t, []byte(tc.outputs)))
		if err != nil {
			t.Fatal(err)
		}
		var j job
		j.summarise(o)
		if d := cmp.Diff(tc.want, fmt.Sprintf("%d %d %s", j.outputs, j.previewable, j.preview)); d != "" {
			t.Errorf("%s: %s", tc.name, d)
		}
	}
	if got := string(shownOutputs(jsontext.Value(`{"5":{"result":["m.glb"],"text":["x"]}}`))); got != `{"5":{"result":[{"filename":"m.glb","type":"output","subfolder":"","mediaType":"3d"}],"text":["x"]}}` {
		t.Errorf("outputs %s", got)
	}
}

// TestJobsThatWait can be opened in the editor, and an empty filter filters nothing.
func TestJobsThatWait(t *testing.T) {
	g := newGate()
	_, base := serve(t, Config{Backend: newFake(t, 1, g.play)})
	ids := []string{"00000000-0000-4000-8000-000000000001", "00000000-0000-4000-8000-000000000002"}
	for _, id := range ids {
		asked(t, "POST", base+"/prompt", `{"prompt":`+fmt.Sprintf(picture, 1)+`,"prompt_id":"`+id+`","extra_data":{"extra_pnginfo":{"workflow":{"id":"w"}}}}`, nil)
	}
	<-g.began
	for _, id := range ids {
		_, _, body := asked(t, "GET", base+"/api/jobs/"+id, "", nil)
		if !strings.Contains(within(t, body, "workflow", "prompt"), "EmptyImage") || within(t, body, "workflow", "extra_data", "extra_pnginfo", "workflow", "id") != `"w"` {
			t.Errorf("job %s", body)
		}
	}
	if _, _, body := asked(t, "GET", base+"/api/jobs?workflow_id=", "", nil); within(t, body, "pagination", "total") != "2" {
		t.Errorf("jobs %s", body)
	}
}

// TestUserDataOfNewerPages: a page of 2026 reads milliseconds.
func TestUserDataOfNewerPages(t *testing.T) {
	for version, whole := range map[string]bool{"0.20.1": false, "0.21.0": true, "0.40.0": true} {
		b := newFake(t, 0, succeed)
		b.version = version
		_, base := serve(t, Config{Backend: b})
		_, _, body := asked(t, "POST", base+"/userdata/workflows%2Fa.json?full_info=true", `{}`, nil)
		at := within(t, body, "modified")
		if ms := milliseconds(jsontext.Value(at)); strings.Contains(at, ".") == whole || whole != (ms > 1e12) {
			t.Errorf("%s: modified %s", version, at)
		}
		if status, header, css := asked(t, "GET", base+"/api/userdata/user.css", "", nil); (status == http.StatusOK) != (version == "0.40.0") || status == http.StatusOK && (css != "" || header.Get("Content-Type") != "text/css") {
			t.Errorf("%s: user.css %d %q", version, status, css)
		}
		if _, _, flags := asked(t, "GET", base+"/features", "", nil); within(t, flags, "node_replacements") != "true" {
			t.Errorf("%s: flags %s", version, flags)
		}
	}
}

// TestPagePolicy: a worker that keeps its page from the internet keeps it here too.
func TestPagePolicy(t *testing.T) {
	b := newFake(t, 1, succeed)
	b.answers = map[string][]byte{"/": []byte("<html>")}
	b.headers = http.Header{"Content-Security-Policy": {"default-src 'self'"}}
	_, base := serve(t, Config{Backend: b})
	if _, header, _ := asked(t, "GET", base+"/", "", nil); header.Get("Content-Security-Policy") != "default-src 'self'" {
		t.Errorf("headers %v", header)
	}
}

// TestConnectionIsNotKept: the port knows no password, and the pack reads its own
// ComfyUI's settings.
func TestConnectionIsNotKept(t *testing.T) {
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dir, "user"), 0o700); err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(dir, "user", "comfy.settings.json")
	if err := os.WriteFile(file, []byte(`{"Comfy.Theme":"dark","distorch.connection":"OLDSECRET"}`), 0o600); err != nil {
		t.Fatal(err)
	}
	_, base := serve(t, Config{Backend: newFake(t, 1, succeed), Dir: dir})
	status, _, body := asked(t, "POST", base+"/api/settings/distorch.connection", `"NEWSECRET"`, nil)
	if status != http.StatusBadRequest || !strings.Contains(body, "worker") || strings.Contains(body, "SECRET") {
		t.Errorf("%d %s", status, body)
	}
	if status, _, _ = asked(t, "POST", base+"/settings", `{"distorch.connection":"NEWSECRET","Comfy.Other":1}`, nil); status != http.StatusBadRequest {
		t.Errorf("among others: %d", status)
	}
	if status, _, _ = asked(t, "POST", base+"/settings/distorch.connection", `""`, nil); status != http.StatusOK {
		t.Errorf("emptied: %d", status)
	}
	stored, err := os.ReadFile(file)
	if err != nil || string(stored) != `{"Comfy.Theme":"dark","Comfy.Other":1}` {
		t.Errorf("stored %s, %v", stored, err)
	}
	if _, _, log := asked(t, "GET", base+"/internal/logs/raw", "", nil); strings.Contains(log, "SECRET") || !strings.Contains(log, "distorch.connection was not saved") {
		t.Errorf("log %s", log)
	}
}

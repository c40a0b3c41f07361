// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/google/go-cmp/cmp"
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
		v = orNull(firstOf(o, name))
	}
	if err != nil {
		t.Fatalf("%v at %v of %s", err, names, text)
	}
	return string(v)
}

func TestReleases(t *testing.T) {
	for text, want := range map[string]release{
		"0.3.64": 3_064, "v0.33.0": 33_000, "0.27": 27_000, "1.2.3-rc1": 1_002_003, "": newest, "unknown": newest,
	} {
		if got := parseRelease(text); got != want {
			t.Errorf("%q is %d, want %d", text, got, want)
		}
	}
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
		canonical := parseRelease(b.version) >= withCanonicalIDs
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

// TestReplacedClasses: a class that is gone is read as the one that took its place.
func TestReplacedClasses(t *testing.T) {
	classes := testClasses()
	classes["New"] = json.RawMessage(`{"input":{"required":{"b":["INT"],"way":["STRING"]}},"output":["INT","STRING"],"name":"New"}`)
	known := map[string]Replacement{}
	if err := json.Unmarshal([]byte(`{
 "Old":{"new_node_id":"New","old_widget_ids":["a"],"input_mapping":[{"new_id":"b","old_id":"a"},{"new_id":"way","set_value":"up"}],"output_mapping":[{"new_idx":1,"old_idx":0}]},
 "Sink ":{"new_node_id":"Sink","old_widget_ids":null,"input_mapping":null,"output_mapping":null},
 "Source":{"new_node_id":"New","input_mapping":null,"output_mapping":null}}`), &known); err != nil {
		t.Fatal(err)
	}
	for _, tc := range []struct{ name, prompt, want string }{
		{
			"inputs, values and outputs", `{"o":{"class_type":"Old","inputs":{"a":3,"gone":1},"_meta":{"title":"x"}},"k":{"class_type":"Sink ","inputs":{"text":["o",0],"int":["s",0]}},"s":{"class_type":"Source","inputs":{}}}`,
			`{"o":{"class_type":"New","inputs":{"b":3,"way":"up"},"_meta":{"title":"x"}},"k":{"class_type":"Sink","inputs":{"text":["o",1],"int":["s",0]}},"s":{"class_type":"Source","inputs":{}}}`,
		},
		{"an input that is missing", `{"o":{"class_type":"Old","inputs":{}},"k":{"class_type":"Sink","inputs":{"text":["o",0]}}}`, ""},
		{"one that nothing replaced", `{"k":{"class_type":"Sink ","inputs":{}},"x":{"class_type":"Lost","inputs":{}}}`, ""},
	} {
		v := testValidation(classes)
		v.replacements = func() map[string]Replacement { return known }
		c, refused, err := v.check(mustCompact(t, []byte(tc.prompt)), func(string) bool { return true })
		switch {
		case err != nil:
			t.Errorf("%s: %v", tc.name, err)
		case tc.want == "" && refused == nil:
			t.Errorf("%s: accepted", tc.name)
		case tc.want != "" && refused != nil:
			t.Errorf("%s: %s", tc.name, refused.body())
		case tc.want != "":
			if d := cmp.Diff(tc.want, string(c.graph)); d != "" {
				t.Errorf("%s: %s", tc.name, d)
			}
		}
	}
}

// TestPacksJudge: what a node pack allows cannot be seen from outside.
func TestPacksJudge(t *testing.T) {
	classes := testClasses()
	classes["Combine"] = json.RawMessage(`{"input":{"required":{"images":["IMAGE"],"frame_rate":["FLOAT",{"min":1,"max":60}]}},"output":["FILES"],"output_node":true,"python_module":"custom_nodes.video"}`)
	classes["Bypass"] = json.RawMessage(`{"input":{},"output":["FLOW"],"python_module":"custom_nodes.loops"}`)
	classes["AnyOf"] = json.RawMessage(`{"input":{"required":{"v":["IMAGE,*"]}},"output":[],"output_node":true,"python_module":"comfy_extras.nodes_x"}`)
	classes["CustomCombo"] = json.RawMessage(`{"input":{"required":{"choice":["COMBO",{"options":[]}]}},"output":["STRING"],"output_node":true,"python_module":"comfy_extras.nodes_logic"}`)
	classes["Loader"] = json.RawMessage(`{"input":{"required":{"name":[["flux/dev.safetensors","wan\\x.gguf"]]}},"output":["MODEL"],"output_node":true,"python_module":"nodes"}`)
	for _, tc := range []struct{ name, node, want string }{
		{"an INT where FLOAT is listed", `"Combine","inputs":{"images":["s",0],"frame_rate":["s",0]}`, ""},
		{"beyond the bounds", `"Combine","inputs":{"images":["s",0],"frame_rate":0.5}`, ""},
		{"no number", `"Combine","inputs":{"images":["s",0],"frame_rate":"x"}`, "invalid_input_type"},
		{"a slot that is not listed", `"Sink","inputs":{"model":["b",7]}`, ""},
		{"such a slot of ComfyUI's own", `"Sink","inputs":{"model":["s",7]}`, "exception_during_validation"},
		{"* among the types", `"AnyOf","inputs":{"v":["s",0]}`, ""},
		{"a list that the class checks", `"CustomCombo","inputs":{"choice":"mine"}`, ""},
		{"slashes of Windows", `"Loader","inputs":{"name":"flux\\dev.safetensors"}`, ""},
		{"slashes of Linux", `"Loader","inputs":{"name":"wan/x.gguf"}`, ""},
		{"another file", `"Loader","inputs":{"name":"wan/y.gguf"}`, "value_not_in_list"},
	} {
		prompt := `{"s":{"class_type":"Source","inputs":{}},"b":{"class_type":"Bypass","inputs":{}},"k":{"class_type":` + tc.node + `}}`
		c, refused, err := testValidation(classes).check(mustCompact(t, []byte(prompt)), func(string) bool { return true })
		switch {
		case err != nil:
			t.Errorf("%s: %v", tc.name, err)
		case refused == nil != (tc.want == "") || refused != nil && !strings.Contains(string(refused.body()), tc.want):
			t.Errorf("%s: want %q, got %+v", tc.name, tc.want, refused)
		case refused == nil && strings.HasPrefix(tc.name, "slashes") && (len(c.choices) != 1 || !strings.Contains(string(c.graph), string(text(c.choices[0].Value)))):
			t.Errorf("%s: %s with %v", tc.name, c.graph, c.choices)
		}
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
	file := filepath.Join(dir, "user", settingsFile)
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

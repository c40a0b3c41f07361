// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"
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

// TestExtraData checks the fields that the server adds and hides.
func TestExtraData(t *testing.T) {
	b := newFake(t, 1, succeed)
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

// ring is a prompt of n nodes in a circle, and an output that hangs on it.
func ring(n int) string {
	var b strings.Builder
	b.WriteString(`{"out":{"class_type":"PreviewImage","inputs":{"images":["0",0]}}`)
	for i := range n {
		fmt.Fprintf(&b, `,"%d":{"class_type":"ImageInvert","inputs":{"image":["%d",0]}}`, i, (i+1)%n)
	}
	return b.String() + "}"
}

func TestLongCycleIsShortened(t *testing.T) {
	_, base := serve(t, Config{Backend: newFake(t, 1, succeed)})
	if status, _, body := asked(t, "POST", base+"/api/prompt", `{"prompt":`+ring(5000)+`}`, nil); status != http.StatusBadRequest || len(body) > 1<<20 || !strings.Contains(body, "4968 more") {
		t.Errorf("%d, %d bytes", status, len(body))
	}
}

func TestChatIsAccepted(t *testing.T) {
	_, base := serve(t, Config{Backend: newFake(t, 1, succeed)})
	post(t, base+"/api/prompt", []byte(`{"prompt":{"1":{"class_type":"ChatInput","inputs":{}},"2":{"class_type":"PreviewAny","inputs":{"source":["1",0]}}}}`), http.StatusOK)
}

func TestChoiceOfMetadata(t *testing.T) {
	const workflow, derived = `"extra_data":{"extra_pnginfo":{"workflow":{"id":"w"}}}`, `{"workflow_id":"w"}`
	longest := `{"a":"` + strings.Repeat("x", 256-len(`{"a": ""}`)) + `"}`
	escaped := `{"a":["` + strings.Repeat("ä", 40) + `",1]}` // 254 bytes in Python
	for _, tc := range []struct{ name, fields, want string }{
		{"none", `"extra_data":{}`, ""},
		{"only in extra_data", `"extra_data":{"workflow_metadata":{"a":1}}`, ""},
		{"from the workflow", workflow, derived},
		{"an id that is no text", `"extra_data":{"extra_pnginfo":{"workflow":{"id":5}}}`, ""},
		{"the client's", workflow + `,"workflow_metadata":{"a":1}`, `{"a":1}`},
		{"empty", workflow + `,"workflow_metadata":{}`, `{}`},
		{"no object", workflow + `,"workflow_metadata":"a"`, derived},
		{"the longest", `"workflow_metadata":` + longest, longest},
		{"too long", workflow + `,"workflow_metadata":` + strings.Replace(longest, "x", "xx", 1), derived},
		{"escaped", `"workflow_metadata":` + escaped, escaped},
		{"too long when escaped", `"workflow_metadata":` + strings.Replace(escaped, "ä", "ää", 1), ""},
	} {
		sub, err := readSubmission([]byte("{" + tc.fields + "}"))
		if got := string(firstOf(sub.extra, metadataKey)); err != nil || got != tc.want {
			t.Errorf("%s: %s, %v; want %s", tc.name, got, err, tc.want)
		}
	}
}

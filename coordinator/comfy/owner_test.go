// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/batch"
)

// uploadAs uploads an input of a batch and returns its stored name.
func (d *dispatcher) uploadAs(client string) string {
	d.t.Helper()
	w, ctx := httptest.NewRecorder(), comfy.WithCaller(d.t.Context(), client, client == "operator")
	body := strings.NewReader(`{"name":"face.png","content":"c2FtZQ=="}`)
	d.server.FarmHandler().ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodPost, "/v1/batch-inputs", body))
	var stored batch.Upload
	if err := json.Unmarshal(w.Body.Bytes(), &stored); err != nil || w.Code != http.StatusOK {
		d.t.Fatalf("upload of %s: status %d: %s", client, w.Code, w.Body)
	}
	return stored.Name
}

// runAs runs a batch of one prompt, and returns its final status.
func (d *dispatcher) runAs(client, request string) (status batch.Status) {
	d.t.Helper()
	read := func(answer string) bool {
		if err := json.Unmarshal([]byte(answer), &status); err != nil {
			d.t.Fatal(err)
		}
		return status.Done+status.Failed > 0
	}
	read(d.asClient(client, "POST", "", request, http.StatusCreated))
	d.await("the batch of "+client, func() bool { return read(d.asClient(client, "GET", "/"+status.ID, "", http.StatusOK)) })
	return status
}

// loadingBatch returns a request whose LoadImage node has these inputs. Extra is added to the request.
func loadingBatch(inputs, extra string) string {
	return fmt.Sprintf(`{"prompt":{"load":{"class_type":"LoadImage","inputs":{%s}},
"save":{"class_type":"SaveImage","inputs":{"images":["load",0],"filename_prefix":"copy"}}}%s}`, inputs, extra)
}

func copyBatch(name string) string { return loadingBatch(fmt.Sprintf(`"image":%q`, name), "") }

func TestFilesBelongToTheirToken(t *testing.T) {
	d := newSite(t).start()
	upload := d.uploadAs("ada")
	made := d.runAs("ada", colourBatch("save", "1", ""))
	if own := d.runAs("ada", copyBatch(upload)); own.Done != 1 { // the worker now has a copy
		t.Fatalf("the owner cannot use its upload: %+v", own)
	}
	d.kill()
	d = d.start()
	for _, name := range []string{upload, upload + " [input]", "./" + upload, "b_00001_.png [output]"} {
		expectCounts(t, d.asClient("bob", "POST", "", copyBatch(name), http.StatusBadRequest), map[string]int{"belongs to another client": 1})
	}
	expectCounts(t, d.call("POST", "/prompt", copyBatch(upload), http.StatusBadRequest), map[string]int{"input image of node load": 1})
	second := d.uploadAs("bob")
	if second == upload || d.uploadAs("bob") != second || d.uploadAs("ada") != upload {
		t.Errorf("two tokens do not keep separate files of one name: %s and %s", upload, second)
	}
	if got := d.runAs("bob", copyBatch(second)); got.Done != 1 {
		t.Errorf("the second token cannot use its upload: %+v", got)
	}
	if got := d.runAs("eve", copyBatch(d.uploadAs("operator"))); got.Done != 1 {
		t.Errorf("an operator's upload is not shared: %+v", got)
	}
	file := "/" + made.ID + "/results/0/files/0"
	d.asClient("ada", "GET", file, "", http.StatusOK)
	d.asClient("operator", "GET", file, "", http.StatusOK)
	d.asClient("bob", "GET", file, "", http.StatusForbidden)
}

func TestTokenCannotNameTheWorkersCopies(t *testing.T) {
	d := newSite(t).start()
	upload := d.uploadAs("ada")
	d.runAs("ada", colourBatch("save", "1", ""))
	d.runAs("ada", copyBatch(upload))
	relocated := regexp.MustCompile(`distorch-inputs/[^"]+`).Find(d.worker.Prompts()[1])
	if relocated == nil {
		t.Fatalf("the worker has an owned file under its own name: %s", d.worker.Prompts()[1])
	}
	d.asClient("bob", "POST", "", copyBatch(string(relocated)), http.StatusBadRequest)
	own := fmt.Sprintf(`"image":%q`, d.uploadAs("bob"))
	for _, request := range []string{
		loadingBatch(fmt.Sprintf(`"image":{"__value__":%q}`, upload), ""),
		loadingBatch(`"image":{"__value__":"b_00001_.png [output]"}`, ""),
		loadingBatch(`"image":{"__value__":["b_00001_.png [output]"]}`, ""),
		copyBatch(strings.Repeat("./", 1000) + "b_00001_.png [output]"),
		loadingBatch(own, `,"vary":[{"node":"load","input":"image","values":["`+d.uploadAs("bob")+`","b_00001_.png [output]"]}]`),
		// Only the worker validates the following inputs.
		loadingBatch(own+`,"mask":"B_00001_.PNG [output]"`, ""),
		loadingBatch(own+`,"mask":"b_00001_.png_[output]"`, ""),
		loadingBatch(own+`,"mask":"distorch/mask.png [temp]"`, ""),
		loadingBatch(own+`,"scene":{"normal":"b_00001_.png [output]"}`, ""),
		loadingBatch(own+fmt.Sprintf(`,"directory":%q`, path.Dir(string(relocated))), ""),
		loadingBatch(own+fmt.Sprintf(`,"mask":%q`, bytes.ToUpper(relocated)), ""),
	} {
		expectCounts(t, d.asClient("bob", "POST", "", request, http.StatusBadRequest), map[string]int{"belongs to another client": 1})
	}
	for client, request := range map[string]string{
		"bob": loadingBatch(own+`,"text":"Answer below. [output]"`, ""),
		"ada": loadingBatch(`"image":{"__value__":"b_00001_.png [output]"}`, ""),
	} {
		if got := d.runAs(client, request); got.Done != 1 {
			t.Errorf("%s cannot run %s: %+v", client, request, got)
		}
	}
}

func TestCachedResultIsStoredForEachToken(t *testing.T) {
	d := newSite(t).start()
	for _, client := range []string{"ada", "bob"} {
		made := d.runAs(client, colourBatch("save", "1", ""))
		d.asClient(client, "GET", "/"+made.ID+"/results/0/files/0", "", http.StatusOK)
	}
}

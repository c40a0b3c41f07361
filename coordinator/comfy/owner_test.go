// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/farm/batch"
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

func copyBatch(name string) string {
	return fmt.Sprintf(`{"prompt":{"load":{"class_type":"LoadImage","inputs":{"image":%q}},
"save":{"class_type":"SaveImage","inputs":{"images":["load",0],"filename_prefix":"copy"}}}}`, name)
}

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
		before := len(d.worker.Prompts())
		if got := d.runAs("bob", copyBatch(name)); got.Failed != 1 || len(d.worker.Prompts()) != before {
			t.Errorf("another token's prompt with %s reached the worker: %+v", name, got)
		}
	}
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

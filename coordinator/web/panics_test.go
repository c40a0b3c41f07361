// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

type panickingControl struct{ Control }

func (panickingControl) ListNodes(context.Context, *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	panic("bug")
}

func TestPanicFailsOnlyItsRequest(t *testing.T) {
	r := newRig(t, func(c *Config) { c.Control = panickingControl{c.Control} })
	res, err := r.client.Do(r.request(t.Context(), "all", "GET", "/v1/nodes", nil)) // do accepts no status 500
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	body, _ := io.ReadAll(res.Body)
	e := reply{res.StatusCode, res.Header, body}.failure(t)
	if e.Code != CodeInternal || !strings.Contains(e.Message, "the coordinator had an internal error in GET /v1/nodes (bug)") {
		t.Errorf("the error is %s: %s", e.Code, e.Message)
	}
	if a := r.forward(map[string]string{"run": "r"}); a.status != http.StatusOK {
		t.Errorf("a forward after the panic has status %d", a.status)
	}
}

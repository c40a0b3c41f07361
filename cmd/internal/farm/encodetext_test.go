// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"bytes"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

func TestEncodeTextThroughAnyCoordinator(t *testing.T) {
	c := newTestCluster(t)
	c.addWorker()
	dispatcher := c.start("first").awaitWorker()
	plain := c.start("second", withoutAPI).awaitWorker()
	if _, err := plain.EncodeText(t.Context(), "", "", "a fox"); status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "node pack") {
		t.Errorf("with a worker that lacks the node pack: %v", err)
	}

	want := safetensors.FromFloat32s("0", tensor.Shape{1, 2, 2}, []float32{1, 2, 3, 4})
	dispatcher.update(func() {
		replaced := *dispatcher.term
		replaced.farm = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			answer := safetensors.FromFloat32s("0", tensor.Shape{1}, []float32{0})
			if comfy.Caller(r.Context()) == "ada" && !comfy.IsOperator(r.Context()) && r.URL.Query().Get("encoder") == "a&b" && string(must(io.ReadAll(r.Body))) == "a fox" {
				answer = want
			}
			safetensors.Encode(w, []safetensors.Data{answer}, nil)
		})
		dispatcher.term = &replaced
	})
	for _, m := range []*member{dispatcher, plain} {
		got, err := m.EncodeText(t.Context(), "ada", "a&b", "a fox")
		if err != nil || !slices.Equal(got.Shape, want.Shape) || !bytes.Equal(got.Data, want.Bytes) {
			t.Errorf("%s: %v, %v", m.cfg.Name, got, err)
		}
		if _, err := m.EncodeText(t.Context(), "", "", ""); status.Code(err) != codes.Internal {
			t.Errorf("%s, with a tensor of the wrong shape: %v", m.cfg.Name, err)
		}
	}
}

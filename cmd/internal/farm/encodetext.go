// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// EncodeText has a ComfyUI worker encode a text for WAN, and returns the tensor F32 [1, tokens, width].
// An empty encoder selects the only fitting file, and an empty client is an operator. It waits for a free
// worker until ctx ends. Its errors have gRPC codes.
func (f *Farm) EncodeText(ctx context.Context, client, encoder, text string) (*pb.Tensor, error) {
	// With an HTTP server's context, the relay would panic to abort a truncated answer.
	ctx = context.WithValue(ctx, http.ServerContextKey, nil)
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "/v1/encoded-text?encoder="+url.QueryEscape(encoder), strings.NewReader(text))
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	w := &bufferedResponse{header: http.Header{}, status: http.StatusOK}
	switch err := f.ServeFarm(w, r, cmp.Or(client, "streams"), client == ""); {
	case ctx.Err() != nil:
		return nil, status.Error(status.FromContextError(ctx.Err()).Code(), "no ComfyUI worker has encoded the text in time; `distorch comfy queue` shows what they are running")
	case err != nil:
		return nil, status.Errorf(codes.FailedPrecondition, "a text needs a ComfyUI worker to encode it, but %v, or give a saved conditioning file", err)
	case w.status != http.StatusOK:
		return nil, w.asError()
	}
	encoded, err := parseEncodedText(w.Bytes())
	if err != nil {
		return nil, status.Errorf(codes.Internal, "cannot read the text that a ComfyUI worker encoded: %v", err)
	}
	return encoded, nil
}

// parseEncodedText reads the file of the node DistorchExportText.
func parseEncodedText(content []byte) (*pb.Tensor, error) {
	file, err := safetensors.Parse(bytes.NewReader(content))
	if err != nil {
		return nil, err
	}
	data, t, err := file.Read("0")
	if err != nil {
		return nil, err
	}
	if t.DType != tensor.F32 || len(t.Shape) != 3 || t.Shape[0] != 1 {
		return nil, fmt.Errorf("it is %s %s, and must be F32 [1,tokens,width]", t.DType, t.Shape)
	}
	return &pb.Tensor{Name: "context", Dtype: "F32", Shape: t.Shape, Data: data}, nil
}

// bufferedResponse is an http.ResponseWriter that keeps the response in memory.
type bufferedResponse struct {
	bytes.Buffer
	header http.Header
	status int
}

func (w *bufferedResponse) Header() http.Header  { return w.header }
func (w *bufferedResponse) WriteHeader(code int) { w.status = code }

// asError converts the dispatcher's refusal.
func (w *bufferedResponse) asError() error {
	var failed struct{ Error struct{ Message string } }
	if json.Unmarshal(w.Bytes(), &failed) != nil {
		return status.Errorf(codes.Unavailable, "cannot encode the text: the dispatcher answered %d", w.status)
	}
	known := map[int]codes.Code{http.StatusBadRequest: codes.InvalidArgument, http.StatusServiceUnavailable: codes.Unavailable}
	return status.Error(cmp.Or(known[w.status], codes.FailedPrecondition), failed.Error.Message)
}

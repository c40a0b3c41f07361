// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"encoding/json"
	"net/http"

	"github.com/distorch/distorch/model/quality"
	"github.com/distorch/distorch/model/tensor"
)

// maxRenderedFrames bounds the frames of one request, because measuring them takes the coordinator's CPU.
const maxRenderedFrames = 16

// addRendering measures a client's two renderings of a prompt, stores the report and responds with it.
func (s *Server) addRendering(w http.ResponseWriter, r *http.Request, c Client) error {
	n, err := length(r, "a safetensors body", s.limits.ForwardBytes)
	if err != nil {
		return err
	}
	release, err := s.memory.take(c.Name, 2*n) // the body, and the image of the difference
	if err != nil {
		return err
	}
	defer release()
	body, err := s.read(w, r, n)
	if err != nil {
		return err
	}
	m, err := measureRendering(body)
	if err != nil {
		return err
	}
	report, err := s.cfg.Control.QualityReports().Add(r.Context(), m)
	if err == nil {
		writeJSON(w, http.StatusOK, report)
	}
	return err
}

// measureRendering returns the JSON of the measurement of a request's body.
func measureRendering(body []byte) ([]byte, error) {
	parsed, err := parseTensors("the rendering", body, 2)
	if err != nil {
		return nil, err
	}
	var rendering quality.Rendering
	var numbers []int
	if json.Unmarshal([]byte(parsed.metadata["rendering"]), &rendering) != nil || json.Unmarshal([]byte(parsed.metadata["numbers"]), &numbers) != nil {
		return nil, fail(CodeBadRequest, "the metadata rendering or numbers is missing or invalid; see GET /v1/openapi.yaml")
	}
	sides := map[string]bodyTensor{}
	for _, t := range parsed.tensors {
		if t.dtype == tensor.U8 && len(t.shape) == 4 && t.shape[0] == int64(len(numbers)) && t.shape[1] == 3 && len(t.data) > 0 {
			sides[t.name] = t
		}
	}
	exact, method := sides["exact"], sides["method"]
	if exact.data == nil || !exact.shape.Equal(method.shape) || len(numbers) > maxRenderedFrames {
		return nil, fail(CodeBadRequest, "send the tensors exact and method as U8 of one shape [frames,3,height,width], with a number for each of 1 to %d frames", maxRenderedFrames)
	}
	frame := func(t bodyTensor, i int) quality.Frame {
		size := len(t.data) / len(numbers)
		return quality.Frame{Width: int(t.shape[3]), Height: int(t.shape[2]), Pixels: t.data[i*size:][:size]}
	}
	m, _, err := quality.MeasureRendering(parsed.metadata["model"], rendering, len(numbers), func(i int) (quality.FramePair, error) {
		return quality.FramePair{Number: numbers[i], Exact: frame(exact, i), Method: frame(method, i)}, nil
	})
	if err != nil {
		return nil, fail(CodeBadRequest, "%v", err)
	}
	return m.Encode()
}

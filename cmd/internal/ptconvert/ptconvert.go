// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package ptconvert converts PyTorch's pickle files to safetensors with a local Python. It never runs code from a file.
//
// Only the command models convert imports it.
package ptconvert

import (
	"bytes"
	"context"
	_ "embed" // for the script
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"github.com/distorch/distorch/internal/base/wholefile"
)

//go:embed convert.py
var script string

// Kinds of a refusal, which convert.py reports.
const (
	KindPython      = "python"      // no Python has a suitable PyTorch
	KindUnsupported = "unsupported" // the file has code, or tensors that safetensors cannot store
	KindRequest     = "request"     // the key or the output must be changed
)

// Error is a refusal. Its Kind is empty for a damaged file or a failed write.
type Error struct {
	Kind    string `json:"kind"`
	Message string `json:"message"`
}

func (e *Error) Error() string { return e.Message }

// Request describes one conversion.
type Request struct {
	Input    string            `json:"input"`
	Output   string            `json:"output"`
	Key      string            `json:"key"` // top-level entry with the weights; empty: the usual one
	Metadata map[string]string `json:"metadata"`
}

// Result describes the written file.
type Result struct {
	Path    string   `json:"path"`
	Key     string   `json:"key"` // empty: the whole file
	Tensors int      `json:"tensors"`
	Bytes   uint64   `json:"file_bytes"`
	Omitted []string `json:"omitted"` // other entries, and values that are not tensors
}

// Convert writes the output with the first suitable Python. It replaces no file, and leaves none after an error.
func Convert(ctx context.Context, pythons []string, r Request) (*Result, error) {
	path := r.Output
	if err := checkAbsent(path); err != nil {
		return nil, err
	}
	r.Output = fmt.Sprintf("%s.%d.part", path, os.Getpid())
	defer os.Remove(r.Output)
	reasons := []string{"found no Python with PyTorch 2.6 or newer"}
	for _, python := range pythons {
		result, err := runScript(ctx, python, r)
		if e, ok := errors.AsType[*Error](err); ok && e.Kind == KindPython {
			reasons = append(reasons, python+": "+e.Message)
			continue
		}
		if err == nil {
			err = checkAbsent(path) // a conversion can take minutes
		}
		if err != nil {
			return nil, err
		}
		result.Path = path
		return result, wholefile.Rename(r.Output, path)
	}
	return nil, &Error{KindPython, strings.Join(reasons, "; ") + "; name ComfyUI's Python with --python, or install or update PyTorch"}
}

func checkAbsent(path string) error {
	if _, err := os.Lstat(path); err == nil {
		return &Error{KindRequest, path + " exists already; delete it, or choose another name with --out"}
	}
	return nil
}

func runScript(ctx context.Context, python string, r Request) (*Result, error) {
	request, err := json.Marshal(r)
	if err != nil {
		return nil, err
	}
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, python, "-I", "-B", "-", string(request))
	cmd.Stdin, cmd.Stderr = strings.NewReader(script), &stderr
	stdout, err := cmd.Output()
	var reply struct {
		Result *Result `json:"result"`
		Error  *Error  `json:"error"`
	}
	_ = json.Unmarshal(lastLine(stdout), &reply) // a missing reply is handled below
	switch {
	case ctx.Err() != nil:
		return nil, context.Cause(ctx)
	case reply.Error != nil:
		return nil, reply.Error
	case reply.Result != nil:
		return reply.Result, nil
	}
	reason := strings.TrimSpace(fmt.Sprintf("%v %.300s", err, lastLine(stderr.Bytes())))
	if _, err := os.Stat(r.Output); err != nil { // the script creates it once PyTorch has loaded
		return nil, &Error{KindPython, reason}
	}
	return nil, fmt.Errorf("%s ended during the conversion (%s); check that enough RAM is free", python, reason)
}

func lastLine(text []byte) []byte {
	text = bytes.TrimSpace(text)
	return text[bytes.LastIndexByte(text, '\n')+1:]
}

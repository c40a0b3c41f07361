// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/causal"
)

// Code names what went wrong, for programs.
type Code string

// Codes, each with one HTTP status.
const (
	CodeBadRequest      Code = "bad_request"
	CodeUnauthenticated Code = "unauthenticated"
	CodeForbidden       Code = "forbidden"
	CodeNotFound        Code = "not_found"
	CodeTimeout         Code = "timeout" // the request did not arrive in time
	CodeConflict        Code = "conflict"
	CodeMissingBlobs    Code = "missing_blobs"
	CodeMissingState    Code = "missing_state" // a stage lacks the cached state that a forward of a causal model names
	CodeUnplaced        Code = "unplaced"      // a recorded graph needs other weights or more memory than its deployment has
	CodeOutOfMemory     Code = "out_of_memory" // a device ran out of memory while it computed a recorded graph
	CodeTooLarge        Code = "too_large"
	CodeQuotaExceeded   Code = "quota_exceeded"
	CodeNoSpace         Code = "no_space" // on the coordinator's disk, or in its store of uploads
	CodeCanceled        Code = "canceled"
	CodeBusy            Code = "busy"
	CodeUnavailable     Code = "unavailable"
	CodePaused          Code = "paused" // the request can be served when paused nodes resume
	CodeDeadline        Code = "deadline"
	CodeInternal        Code = "internal"

	CodeNotAllowed      Code = "not_allowed"      // a node's owner has not allowed the client's jobs
	CodeNoComfyUI       Code = "no_comfyui"       // a node cannot start a guest child
	CodeOldAgent        Code = "old_agent"        // a node speaks another protocol
	CodeFileUnavailable Code = "file_unavailable" // a file cannot be supplied to a node
	CodeNoWorkerYet     Code = "no_worker_yet"    // a batch cannot be validated until a ComfyUI worker has answered
)

// statusCanceled is nginx's for a client that closed its request.
const statusCanceled = 499

// Status is the HTTP status of a code.
func (c Code) Status() int {
	switch c {
	case CodeBadRequest:
		return http.StatusBadRequest
	case CodeUnauthenticated:
		return http.StatusUnauthorized
	case CodeForbidden, CodeNotAllowed:
		return http.StatusForbidden
	case CodeNotFound:
		return http.StatusNotFound
	case CodeTimeout:
		return http.StatusRequestTimeout
	case CodeConflict, CodeMissingBlobs, CodeMissingState, CodeUnplaced, CodeOutOfMemory,
		CodeNoComfyUI, CodeOldAgent, CodeFileUnavailable:
		return http.StatusConflict
	case CodeTooLarge:
		return http.StatusRequestEntityTooLarge
	case CodeQuotaExceeded, CodeNoSpace:
		return http.StatusInsufficientStorage
	case CodeCanceled:
		return statusCanceled
	case CodeBusy:
		return http.StatusTooManyRequests
	case CodeUnavailable, CodePaused, CodeNoWorkerYet:
		return http.StatusServiceUnavailable
	case CodeDeadline:
		return http.StatusGatewayTimeout
	}
	return http.StatusInternalServerError
}

// Error is an answer that is no success.
type Error struct {
	Code    Code           `json:"code"`
	Message string         `json:"message"` // names the thing at fault and the way out
	Details map[string]any `json:"details,omitempty"`
}

func (e *Error) Error() string { return e.Message }

func fail(code Code, format string, args ...any) *Error {
	return &Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

// errCanceled ends forwards that their client cancelled by a call.
var errCanceled = errors.New("the forward was canceled by its client")

// asError is the one mapping of other packages' errors.
func asError(err error) *Error {
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	if e, ok := errors.AsType[*coordinator.GuestError](err); ok {
		return &Error{Code(e.Code), e.Message, e.Details}
	}
	message := err.Error()
	if s, ok := status.FromError(err); ok {
		message = s.Message()
	}
	return &Error{Code: codeOf(err), Message: message}
}

func codeOf(err error) Code {
	var fault *endpoint.Fault
	var paused *coordinator.PausedError
	switch {
	case errors.As(err, &paused):
		return CodePaused
	case errors.Is(err, errCanceled):
		return CodeCanceled
	case errors.Is(err, causal.ErrMissingState):
		return CodeMissingState
	case endpoint.IsUnplaced(err):
		return CodeUnplaced
	case errors.As(err, &fault):
		return CodeUnavailable
	}
	switch endpoint.Code(err) {
	case codes.InvalidArgument, codes.OutOfRange:
		return CodeBadRequest
	case codes.Unauthenticated:
		return CodeUnauthenticated
	case codes.PermissionDenied:
		return CodeForbidden
	case codes.NotFound, codes.Unimplemented: // a model that is there and does not run
		return CodeNotFound
	case codes.AlreadyExists, codes.Aborted, codes.FailedPrecondition:
		return CodeConflict
	case codes.Canceled:
		return CodeCanceled
	case codes.ResourceExhausted:
		return CodeBusy
	case codes.Unavailable:
		return CodeUnavailable
	case codes.DeadlineExceeded:
		return CodeDeadline
	}
	switch {
	case errors.Is(err, context.Canceled):
		return CodeCanceled
	case errors.Is(err, context.DeadlineExceeded):
		return CodeDeadline
	}
	return CodeInternal
}

// maxMessage bounds what an error repeats of a request.
const maxMessage = 4 << 10

func (s *Server) writeError(w http.ResponseWriter, r *http.Request, err error) {
	e := asError(err)
	if e.Code == CodeInternal {
		s.log.Error("request failed", "method", r.Method, "path", r.URL.Path, "error", err)
	}
	message := plaintext.Truncate(e.Message, maxMessage, "…")
	writeJSON(w, e.Code.Status(), map[string]any{"error": Error{e.Code, message, e.Details}})
}

// writeJSON writes a JSON response. An error is ignored, because it means that the client has gone.
func writeJSON(w http.ResponseWriter, code int, v any) {
	body, err := json.Marshal(v)
	if err != nil {
		code, body = http.StatusInternalServerError, []byte(`{"error":{"code":"internal","message":"the answer cannot be written as JSON"}}`)
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	_, _ = w.Write(append(body, '\n'))
}

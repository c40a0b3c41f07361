// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Errorf returns a gRPC error that carries its cause as a status detail.
func Errorf(code codes.Code, cause *pb.ErrorCause, format string, args ...any) error {
	s := status.New(code, strings.ToValidUTF8(fmt.Sprintf(format, args...), "\ufffd"))
	if with, err := s.WithDetails(cause); err == nil {
		s = with
	}
	return s.Err()
}

// CauseOf returns the cause in the gRPC status of an error. It returns nil if the peer sent none.
func CauseOf(err error) *pb.ErrorCause {
	for _, detail := range status.Convert(err).Details() {
		if cause, ok := detail.(*pb.ErrorCause); ok {
			return cause
		}
	}
	return nil
}

// IsRefused reports whether a call failed because the peer's port refused the connection. gRPC
// reports that only as text.
func IsRefused(err error) bool {
	return status.Code(err) == codes.Unavailable && CauseOf(err) == nil && strings.Contains(Reason(err), "refused")
}

// IsConnectionError reports whether a call failed because its connection broke or could not be
// opened. gRPC reports that only as text.
func IsConnectionError(err error) bool {
	s := status.Convert(err)
	return s.Code() == codes.Unavailable &&
		(strings.HasPrefix(s.Message(), "connection error: ") || strings.HasPrefix(s.Message(), "error reading from server: "))
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"strings"

	"google.golang.org/grpc/status"
)

// Reason returns why a call failed, for users, without the text that gRPC adds.
func Reason(err error) string {
	text := status.Convert(err).Message()
	if _, inner, ok := strings.Cut(text, `desc = "transport: `); ok {
		text = strings.TrimSuffix(inner, `"`)
	}
	text = strings.TrimPrefix(text, "Error while dialing: ")
	for _, call := range []string{": connect: ", ": read: ", ": write: "} { // these follow the addresses of both ends
		if _, why, ok := strings.Cut(text, call); ok {
			text = why
		}
	}
	if why, ok := strings.CutPrefix(text, "error reading from server: "); ok {
		text = "the connection broke: " + why
	}
	return text
}

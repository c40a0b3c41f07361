// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyui

import (
	"net/http"
	"testing"
)

func TestClientUsesNoProxy(t *testing.T) {
	c, err := New("127.0.0.1:8188")
	if err != nil {
		t.Fatal(err)
	}
	if transport, ok := c.http.Transport.(*http.Transport); !ok || transport.Proxy != nil {
		t.Error("the client asks the environment for a proxy")
	}
}

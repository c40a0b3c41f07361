// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/internal/uploads"
	"github.com/distorch/distorch/internal/base/digestdir"
)

// uploadAnswers requests every documented status of the upload routes.
func (r *rig) uploadAnswers(t *testing.T) {
	const total = 1 << 20
	free := int64(total)
	store, err := uploads.Open(uploads.Config{
		Dir: t.TempDir(), Quota: 2 * total, InUse: func(context.Context) (map[string]bool, error) { return map[string]bool{}, nil },
		Budget: digestdir.Budget{Limit: total, ReadSpace: func(string) (int64, int64, error) { return free, total, nil }},
	})
	if err != nil {
		t.Fatal(err)
	}
	v := newVirtualRig(t, func(c *Config) { c.Uploads, c.Limits.Stall = store, shortStall })
	v.api = r.api
	file, text := pack(t, nil, usualInputs()...), []byte("no safetensors file")
	const route = "/v1/uploads/u"
	fileRoute := route + "/files/" + digestOf(file)
	reserve := func(bytes int) []byte {
		return fmt.Appendf(nil, `{"bytes":%d,"files":[%q,%q]}`, bytes, digestOf(file), digestOf(text))
	}
	expect := func(a reply, status int, want string) {
		t.Helper()
		if a.status != status || !strings.Contains(string(a.body), want) {
			t.Errorf("got %d %s, want %d with %q", a.status, a.body, status, want)
		}
	}
	expect(v.do("run", "PUT", route, reserve(1)), 403, "record")
	expect(v.do("all", "PUT", route, reserve(-1)), 400, "total bytes")
	expect(v.do("all", "PUT", route, []byte(`{"bytes":1,"files":["x"]}`)), 400, "SHA-256")
	expect(v.do("all", "PUT", route, bytes.Repeat([]byte(" "), maxJSONBody+1)), 413, "")
	expect(v.do("all", "PUT", route, reserve(3*total)), 507, "quota_exceeded")
	expect(v.do("all", "PUT", route, reserve(2*total)), 507, "no_space")
	expect(v.do("all", "PUT", route, reserve(total/2)), 200, digestOf(file))
	expect(v.do("other", "PUT", fileRoute, file), 404, "reserve")
	expect(v.do("all", "PUT", fileRoute, text), 400, "SHA-256")
	expect(v.do("all", "PUT", route+"/files/"+digestOf(text), text), 400, "safetensors")
	for _, path := range []string{route, fileRoute} {
		expect(v.answer(v.begin("PUT", path, 100, text), "PUT", path), 408, "")
	}
	free = 0
	expect(v.do("all", "PUT", fileRoute, file), 507, "on the disk that holds")
	free = total
	expect(v.do("all", "PUT", fileRoute, file), 200, "")
	expect(v.do("all", "PUT", route, reserve(total/2)), 200, `["`+digestOf(text)+`"]`)
	expect(v.do("all", "DELETE", route, nil), 200, "")
}

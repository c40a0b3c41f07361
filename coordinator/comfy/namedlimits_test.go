// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
)

func TestRefusalsNameTheirLimit(t *testing.T) {
	_, base := serve(t, Config{Backend: newFake(t, 0, succeed)})
	field := func(name, value string) string {
		return fmt.Sprintf("--b\r\nContent-Disposition: form-data; name=%q; filename=\"a.png\"\r\n\r\n%s\r\n", name, value)
	}
	form := func(fields string) string { return fields + field("image", "x") + "--b--\r\n" }
	for limit, request := range map[string][2]string{
		"10000 levels": {"/prompt", `{"prompt":` + strings.Repeat("[", 10_000) + strings.Repeat("]", 10_000) + "}"},
		"1024 bytes":   {"/upload/image", form(field("subfolder", strings.Repeat("folder/", 200)))},
		"65536 bytes":  {"/upload/image", form(field("type", strings.Repeat("x", maxFormField+1)))},
		"32 parts":     {"/upload/image", form(strings.Repeat(field("type", "input"), maxFormParts))},
	} {
		status, _, body := asked(t, http.MethodPost, base+request[0], request[1], http.Header{"Content-Type": {"multipart/form-data; boundary=b"}})
		if status < http.StatusBadRequest || !strings.Contains(body, limit) {
			t.Errorf("%s: %d %.200s, want a refusal that names %s", request[0], status, body, limit)
		}
	}
}

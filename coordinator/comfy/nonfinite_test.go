// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"net/http"
	"strings"
	"testing"
)

func TestNonFiniteNumbersPassThrough(t *testing.T) {
	const values = `[NaN,Infinity,-Infinity,"NaN"]`
	_, base := serve(t, Config{Backend: newFake(t, 0, succeed)})
	post(t, base+"/prompt", []byte(`{"number":-Infinity,"extra_data":{"a":`+values+`},"prompt":{
"1":{"class_type":"EmptyImage","inputs":{"width":64,"height":64,"batch_size":1,"color":0},"is_changed":`+values+`},
"2":{"class_type":"PreviewImage","inputs":{"images":["1",0]}}}}`), http.StatusOK)
	post(t, base+"/settings/a", []byte(values), http.StatusOK)
	for path, want := range map[string]int{"/queue": 2, "/settings": 1, "/userdata/comfy.settings.json": 1} {
		if got := string(get(t, base+path)); strings.Count(got, values) != want {
			t.Errorf("%s is %s, want %s %d times", path, got, values, want)
		}
	}
}

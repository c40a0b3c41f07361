// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

func TestIdleFileIsReusedUntilItChangesOrExpires(t *testing.T) {
	path := filepath.Join(t.TempDir(), "model.safetensors")
	tensors := make([]safetensors.Data, minIdleTensors)
	for i := range tensors {
		tensors[i] = safetensors.FromFloat32s(strconv.Itoa(i), tensor.Shape{1}, []float32{1})
	}
	if err := safetensors.WriteFile(path, tensors, nil); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		var files idleFiles
		useAndWait := func(wait time.Duration) checkpoint.File {
			f, err := files.open("model", path)
			if err != nil {
				t.Fatal(err)
			}
			files.release("model", f)
			<-time.After(wait)
			return f.File
		}
		first := useAndWait(0)
		for range 3 {
			if useAndWait(idleFileTimeout*3/4) != first {
				t.Error("an unchanged file was opened again")
			}
		}
		if err := os.Chtimes(path, time.Time{}, time.Unix(1, 0)); err != nil {
			t.Fatal(err)
		}
		changed := useAndWait(2 * idleFileTimeout)
		if changed == first {
			t.Error("a changed file was reused")
		}
		if useAndWait(2*idleFileTimeout) == changed {
			t.Error("an idle file stayed open")
		}
	})
}

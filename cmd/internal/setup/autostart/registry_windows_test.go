// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package autostart

import (
	"crypto/rand"
	"testing"

	"golang.org/x/sys/windows/registry"
)

func isolateEntry(t *testing.T) {
	valueName = "distorch-test-" + rand.Text()
	t.Cleanup(func() { Disable() })
}

func turnOffInSettings() error {
	key, _, err := registry.CreateKey(registry.CURRENT_USER, approvedKey, registry.SET_VALUE)
	if err != nil {
		return err
	}
	defer key.Close()
	return key.SetBinaryValue(valueName, []byte{3, 11: 0})
}

func TestRunValueQuotesProgram(t *testing.T) {
	isolateEntry(t)
	if err := Enable(`C:\Users\Zoë B\distorch.exe`, "setup"); err != nil {
		t.Fatal(err)
	}
	key, _ := registry.OpenKey(registry.CURRENT_USER, runKey, registry.QUERY_VALUE)
	defer key.Close()
	if got, _, err := key.GetStringValue(valueName); got != `"C:\Users\Zoë B\distorch.exe" setup` {
		t.Errorf("got %s, %v", got, err)
	}
}

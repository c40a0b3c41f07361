// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/coordinator/farm/batch"
)

// uploadFile streams a file to the farm, and returns its stored name as JSON.
func uploadFile(ctx context.Context, farm farmClient, path string) (json.RawMessage, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, cmdutil.UsageError(err)
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return nil, cmdutil.UsageError(err)
	}
	route := "/v1/batch-inputs?name=" + url.QueryEscape(filepath.Base(path))
	body := cmdutil.Stream{ContentType: "application/octet-stream", Size: info.Size(), Open: func() (io.ReadCloser, error) {
		return io.NopCloser(io.NewSectionReader(file, 0, info.Size())), nil
	}}
	var stored batch.Upload
	if err := farm.JSON(ctx, http.MethodPost, route, body, &stored); err != nil {
		return nil, fmt.Errorf("upload %s: %w", path, err)
	}
	return json.Marshal(stored.Name)
}

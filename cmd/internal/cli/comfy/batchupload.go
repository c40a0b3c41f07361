// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bufio"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/coordinator/farm/batch"
)

// maxJSONUploadBytes is the size up to which a file is sent as JSON, the only form that 0.2.0-beta.2 accepts.
const maxJSONUploadBytes = 100 << 20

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
	route, name, size := "/v1/batch-inputs", filepath.Base(path), info.Size()
	body := encodeUpload(name, file, size)
	if size > maxJSONUploadBytes {
		route += "?name=" + url.QueryEscape(name)
		body = cmdutil.Stream{ContentType: "application/octet-stream", Size: size, Open: func() (io.ReadCloser, error) {
			return io.NopCloser(io.NewSectionReader(file, 0, size)), nil
		}}
	}
	var stored batch.Upload
	if err := farm.JSON(ctx, http.MethodPost, route, body, &stored); err != nil {
		return nil, fmt.Errorf("upload %s: %w", path, err)
	}
	return json.Marshal(stored.Name)
}

// encodeUpload returns the JSON of a batch.Upload, which is encoded while it is read.
func encodeUpload(name string, content io.ReaderAt, size int64) cmdutil.Stream {
	quoted, _ := json.Marshal(name) //nolint:errcheck // Every string can be encoded.
	head, tail := `{"name":`+string(quoted)+`,"content":"`, `"}`
	write := func(w io.Writer) error {
		if _, err := io.WriteString(w, head); err != nil {
			return err
		}
		encoder := base64.NewEncoder(base64.StdEncoding, w)
		_, err := io.CopyN(encoder, io.NewSectionReader(content, 0, size), size)
		if errors.Is(err, io.EOF) {
			err = errors.New("the file has changed during its upload")
		}
		if err := errors.Join(err, encoder.Close()); err != nil {
			return err
		}
		_, err = io.WriteString(w, tail)
		return err
	}
	return cmdutil.Stream{
		ContentType: "application/json", Size: int64(len(head) + base64.StdEncoding.EncodedLen(int(size)) + len(tail)),
		Open: func() (io.ReadCloser, error) {
			r, w := io.Pipe()
			go func() { // Closing r ends it.
				buffered := bufio.NewWriterSize(w, 32<<10) // The encoder writes 1 KiB at a time.
				if err := write(buffered); err != nil {
					w.CloseWithError(err)
					return
				}
				w.CloseWithError(buffered.Flush())
			}()
			return r, nil
		},
	}
}

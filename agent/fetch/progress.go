// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/model/checkpoint"
)

const (
	partEnding = ".part"
	noteEnding = ".fetching"
	sumEnding  = ".sha256"
	lockEnding = ".lock"
)

// Note says of a file that is not there yet how far it is.
type Note struct {
	From    string        `json:"from"` // URL without secrets
	Bytes   int64         `json:"bytes"`
	Total   int64         `json:"total,omitempty"` // 0: not known yet
	Left    time.Duration `json:"left,omitempty"`  // by the rate so far; 0: not known yet
	Problem string        `json:"problem,omitempty"`
	There   There         `json:"there,omitzero"` // what has the file's name meanwhile
}

// There is a file that was read.
type There struct {
	Stamp  checkpoint.Stamp `json:"stamp"`
	Digest string           `json:"digest"`
}

// Noted is the note at path, and the file that it is about; false where path is none.
func Noted(path string) (n Note, file string, ok bool) {
	file, ok = strings.CutSuffix(path, noteEnding)
	if !ok {
		return n, "", false
	}
	text, err := wholefile.Read(path)
	return n, file, err == nil && json.Unmarshal(text, &n) == nil
}

// Error is the note in words.
func (n *Note) Error() string {
	if n.Problem != "" {
		return "it is not fetched: " + n.Problem
	}
	const gb = 1e9
	if n.Total == 0 {
		return fmt.Sprintf("it is fetched from %s, %.2f GB so far", n.From, float64(n.Bytes)/gb)
	}
	text := fmt.Sprintf("it is fetched from %s, %.2f of %.2f GB", n.From, float64(n.Bytes)/gb, float64(n.Total)/gb)
	if n.Left > 0 && n.Bytes < n.Total {
		text += fmt.Sprintf(", %v left", max(n.Left.Round(time.Second), time.Second))
	}
	return text
}

func (n *Note) write(file string) error {
	return wholefile.Write(file+noteEnding, wholefile.Private, func(w io.Writer) error { return json.NewEncoder(w).Encode(n) })
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

const (
	fileTagBytes = 16 // digits of a file's id in the names of its weights
	// maxEncodedBytes bounds a table in etcd, where one plan may hold it three times.
	maxEncodedBytes = 256 << 10
	maxDecodedBytes = 32 << 20
)

// WeightName returns the name that a tensor of a file has in a table's model.
func WeightName(file, tensorName string) string {
	digits := strings.TrimPrefix(file, BlobPrefix)
	return digits[:min(len(digits), fileTagBytes)] + "/" + tensorName
}

// Table is the block table of a recorded model: the weights of each part, and upper bounds on the
// memory and work of the graphs that it admits. It is immutable.
type Table struct {
	tableJSON
	encoded []byte
	digest  string
	byName  map[string]int // index in Weights
	holders [][]int        // by weight: the parts that have it, ascending
	model   *graph.Model
}

// tableJSON is the stored form of a table.
type tableJSON struct {
	Version int `json:"version"`
	// Files are the ids of the files. Those of the cluster come first, the largest share first.
	Files   []string      `json:"files"`
	Weights []tableWeight `json:"weights"`
	Parts   []tablePart   `json:"parts"` // head, blocks, tail
	Limits  limits        `json:"limits"`
	// Activation is the number of elements, tokens times width, that the largest product reads.
	Activation int64 `json:"activation"`
}

type tableWeight struct {
	File    int               `json:"file"`
	Tensor  string            `json:"tensor"`
	DType   string            `json:"dtype"`
	Shape   tensor.Shape      `json:"shape"`
	Stored  tensor.DType      `json:"stored"`
	Product quantised.Product `json:"product,omitempty"`
	Rows    int64             `json:"rows,omitempty"`   // as graph.RecordedWeight; 0 unless it is Linear
	Recipe  *recipe           `json:"recipe,omitempty"` // its weights are indices in the table
}

type tablePart struct {
	Name       string       `json:"name"`
	Weights    []int        `json:"weights"` // ascending
	Linear     int64        `json:"linear_flops"`
	Attention  int64        `json:"attention_flops"`
	Moved      int64        `json:"moved_bytes"`
	Operations int          `json:"operations"`
	Boundary   tensor.Bytes `json:"boundary"`
}

// limits are sizes in bytes that hold for every part.
type limits struct {
	Inputs tensor.Bytes `json:"inputs"`
	State  tensor.Bytes `json:"state"`
	Arena  tensor.Bytes `json:"arena"`
	Output tensor.Bytes `json:"output"`
}

func (l limits) cover(o limits) limits {
	return limits{max(l.Inputs, o.Inputs), max(l.State, o.State), max(l.Arena, o.Arena), max(l.Output, o.Output)}
}

// Encode returns the table as deflated JSON. The caller must not modify it.
func (t *Table) Encode() []byte { return t.encoded }

// Digest returns the SHA-256 of the table's JSON, in hexadecimal.
func (t *Table) Digest() string { return t.digest }

// Model returns the model by which the table is placed and loaded. The caller must not modify it.
func (t *Table) Model() *graph.Model { return t.model }

// seal encodes a table.
func seal(j *tableJSON) (*Table, error) {
	text, err := json.Marshal(j)
	if err != nil {
		return nil, fmt.Errorf("encode block table: %w", err)
	}
	var packed bytes.Buffer
	w, err := flate.NewWriter(&packed, flate.DefaultCompression)
	if err != nil {
		return nil, fmt.Errorf("encode block table: %w", err)
	}
	_, err = w.Write(text)
	if err := errors.Join(err, w.Close()); err != nil {
		return nil, fmt.Errorf("encode block table: %w", err)
	}
	if packed.Len() > maxEncodedBytes || len(text) > maxDecodedBytes {
		return nil, invalidf("its block table takes %d bytes, and the limit is %d; use fewer LoRAs at once", packed.Len(), maxEncodedBytes)
	}
	t := &Table{tableJSON: *j, encoded: packed.Bytes()}
	if err := t.complete(text); err != nil {
		return nil, fmt.Errorf("build block table: %w", err)
	}
	return t, nil
}

// DecodeTable is the inverse of Encode.
func DecodeTable(encoded []byte) (*Table, error) {
	text, err := io.ReadAll(io.LimitReader(flate.NewReader(bytes.NewReader(encoded)), maxDecodedBytes))
	t := &Table{encoded: encoded}
	if err == nil {
		err = json.Unmarshal(text, &t.tableJSON)
	}
	if t.Version > Version {
		return nil, fmt.Errorf("the block table has version %d, and this build reads version %d; update distorch", t.Version, Version)
	}
	if err == nil {
		err = t.complete(text)
	}
	if err != nil {
		return nil, fmt.Errorf("the block table is damaged (%w); undeploy the model and run the workflow again", err)
	}
	return t, nil
}

// complete checks a table, and sets the fields that are not stored. text is its JSON.
func (t *Table) complete(text []byte) (err error) {
	if err := t.index(); err != nil {
		return err
	}
	sum := sha256.Sum256(text)
	t.digest = hex.EncodeToString(sum[:])
	t.model, err = t.tableModel()
	return err
}

// index checks the table's references, and builds byName and holders.
func (t *Table) index() error {
	if len(t.Parts) < 3 || len(t.Parts) > maxBlocks+2 {
		return fmt.Errorf("%d parts", len(t.Parts))
	}
	t.byName, t.holders = map[string]int{}, make([][]int, len(t.Weights))
	for i := range t.Weights {
		w := &t.Weights[i]
		if _, err := contiguousLayout(w.DType, w.Shape); err != nil || w.File < 0 || w.File >= len(t.Files) || weightDTypes[w.DType] == tensor.Invalid {
			return fmt.Errorf("weight %.200q", w.Tensor)
		}
		t.byName[t.name(i)] = i
	}
	for k := range t.Parts {
		for i, w := range t.Parts[k].Weights {
			if w < 0 || w >= len(t.Weights) || i > 0 && w <= t.Parts[k].Weights[i-1] {
				return fmt.Errorf("weights of part %d", k)
			}
			t.holders[w] = append(t.holders[w], k)
		}
	}
	return nil
}

func (t *tableJSON) name(w int) string {
	return WeightName(t.Files[t.Weights[w].File], t.Weights[w].Tensor)
}

// SharesWeights reports whether another table, which may be nil, has one of this table's weights.
func (t *Table) SharesWeights(other *Table) bool {
	if other == nil {
		return false
	}
	for name := range t.byName {
		if _, ok := other.byName[name]; ok {
			return true
		}
	}
	return false
}

// Source returns the file and the tensor of a weight. Both are empty if the table lacks it.
func (t *Table) Source(name string) (file, tensorName string) {
	i, ok := t.byName[name]
	if !ok {
		return "", ""
	}
	return t.Files[t.Weights[i].File], t.Weights[i].Tensor
}

// Preparation identifies the value that overwrites a weight after it has been packed, by its
// operations and the full ids of the files that they read. It is empty if the weight stays as its
// file has it. Two tables that return the same text prepare the same value.
func (t *Table) Preparation(name string) string {
	i, ok := t.byName[name]
	if !ok || t.Weights[i].Recipe == nil {
		return ""
	}
	r := t.Weights[i].Recipe
	parts := []string{r.Key}
	for _, w := range r.Piece.Weights { // tableModel has checked the indices
		parts = append(parts, t.Files[t.Weights[w].File])
	}
	return strings.Join(parts, " ")
}

// Stored returns the dtype that each weight has in its file, by name.
func (t *Table) Stored() map[string]tensor.DType {
	out := make(map[string]tensor.DType, len(t.byName))
	for name, i := range t.byName {
		out[name] = t.Weights[i].Stored
	}
	return out
}

// Products returns the files' requirements for their quantised layers, by name.
func (t *Table) Products() map[string]quantised.Product {
	out := map[string]quantised.Product{}
	for name, i := range t.byName {
		if p := t.Weights[i].Product; p != quantised.Unspecified {
			out[name] = p
		}
	}
	return out
}

// Cover returns a table that also admits the graphs of old, if both have the same blocks. Otherwise
// it returns t. old may be nil.
func (t *Table) Cover(old *Table) *Table {
	sameWeight := func(a, b tableWeight) bool {
		return a.File == b.File && a.Tensor == b.Tensor && a.DType == b.DType && (a.Recipe == nil) == (b.Recipe == nil)
	}
	samePart := func(a, b tablePart) bool { return slices.Equal(a.Weights, b.Weights) }
	if old == nil || !slices.Equal(t.Files, old.Files) || !slices.EqualFunc(t.Weights, old.Weights, sameWeight) || !slices.EqualFunc(t.Parts, old.Parts, samePart) {
		return t
	}
	j := t.tableJSON
	if j.Limits = j.Limits.cover(old.Limits); j.Limits == t.Limits {
		return t
	}
	if larger, err := seal(&j); err == nil {
		return larger
	}
	return t
}

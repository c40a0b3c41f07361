// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package sentencepiece rebuilds the SentencePiece tokeniser of a T5 encoder from the metadata of its GGUF file.
//
// llama.cpp's converter stores the pieces as arrays, and ComfyUI needs the serialised ModelProto. Agents import it.
package sentencepiece

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/model/gguf"
)

// Tensor is the name of the tensor in which ComfyUI's safetensors files have the tokeniser.
const Tensor = "spiece_model"

// Field numbers of sentencepiece_model.proto.
const (
	modelPiece, modelTrainer, modelNormaliser             = 1, 2, 3
	pieceText, pieceScore, pieceType                      = 1, 2, 3
	trainerByteFallback                                   = 35
	normaliserTable, normaliserPrefix, normaliserCollapse = 2, 3, 4
)

// Wire types of Protocol Buffers.
const wireVarint, wireBytes, wireFixed32 = 0, 2, 5

// The first and the last type of a piece. Both formats number them alike.
const typeNormal, typeByte = 1, 6

// ReadGGUF returns the serialised unigram model of the GGUF file at a path.
func ReadGGUF(path string) ([]byte, error) {
	f, err := gguf.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return serialise(f.Values())
}

func serialise(values map[string]any) (model []byte, err error) {
	const prefix = "tokenizer.ggml."
	if kind, _ := values[prefix+"model"].(string); kind != "t5" {
		return nil, fmt.Errorf("the metadata %smodel is %.40q instead of \"t5\"", prefix, kind)
	}
	texts, _ := values[prefix+"tokens"].([]string)
	scores, _ := values[prefix+"scores"].([]float32)
	types, _ := values[prefix+"token_type"].([]int32)
	if len(texts) == 0 || len(scores) != len(texts) || len(types) != len(texts) {
		return nil, fmt.Errorf("the metadata has %d tokens, %d scores and %d token types", len(texts), len(scores), len(types))
	}
	var piece []byte
	for i, text := range texts {
		if types[i] < typeNormal || types[i] > typeByte {
			return nil, fmt.Errorf("token %d has the unknown type %d", i, types[i])
		}
		piece = appendBytes(piece[:0], pieceText, []byte(text))
		piece = binary.LittleEndian.AppendUint32(appendTag(piece, pieceScore, wireFixed32), math.Float32bits(scores[i]))
		piece = append(appendTag(piece, pieceType, wireVarint), byte(types[i]))
		model = appendBytes(model, modelPiece, piece)
	}
	model = appendBytes(model, modelTrainer, appendBool(nil, trainerByteFallback, slices.Contains(types, typeByte)))
	table, _ := values[prefix+"precompiled_charsmap"].([]byte)
	normaliser := appendBytes(nil, normaliserTable, table)
	if on, ok := values[prefix+"add_space_prefix"].(bool); ok {
		normaliser = appendBool(normaliser, normaliserPrefix, on)
	}
	if on, ok := values[prefix+"remove_extra_whitespaces"].(bool); ok {
		normaliser = appendBool(normaliser, normaliserCollapse, on)
	}
	return appendBytes(model, modelNormaliser, normaliser), nil
}

func appendTag(b []byte, field, wireType uint64) []byte {
	return binary.AppendUvarint(b, field<<3|wireType)
}

func appendBytes(b []byte, field uint64, value []byte) []byte {
	return append(binary.AppendUvarint(appendTag(b, field, wireBytes), uint64(len(value))), value...)
}

func appendBool(b []byte, field uint64, value bool) []byte {
	if b = appendTag(b, field, wireVarint); value {
		return append(b, 1)
	}
	return append(b, 0)
}

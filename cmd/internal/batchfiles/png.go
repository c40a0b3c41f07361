// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"bufio"
	"bytes"
	"compress/zlib"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
)

const (
	pngSignature = "\x89PNG\r\n\x1a\n"
	// maxTextBytes bounds a text chunk after decompression.
	maxTextBytes = 64 << 20
)

var errTextTooLarge = fmt.Errorf("the workflow in the PNG is larger than the limit of %d MiB; open it in ComfyUI, choose File > Export (API) and use that file", maxTextBytes>>20)

// eachChunk calls visit with the type and the data of each chunk of a PNG. r is past the signature.
func eachChunk(r io.Reader, visit func(kind string, data io.Reader) error) error {
	for {
		var head [8]byte
		if _, err := io.ReadFull(r, head[:]); err != nil {
			return err
		}
		kind, data := string(head[4:]), &io.LimitedReader{R: r, N: int64(binary.BigEndian.Uint32(head[:]))}
		if kind == "IEND" {
			return nil
		}
		if err := visit(kind, data); err != nil {
			return err
		}
		const checksumBytes = 4
		if _, err := io.CopyN(io.Discard, r, data.N+checksumBytes); err != nil {
			return err
		}
	}
}

// isTextChunk reports whether a chunk has a keyword and a text. ComfyUI uses comf in animated PNGs.
func isTextChunk(kind string) bool {
	return kind == "tEXt" || kind == "zTXt" || kind == "iTXt" || kind == "comf"
}

// readPNGTexts returns the texts "prompt" and "workflow" of a PNG, as far as it has them.
func readPNGTexts(content []byte) (map[string][]byte, error) {
	texts := map[string][]byte{}
	err := eachChunk(bytes.NewReader(content[len(pngSignature):]), func(kind string, r io.Reader) error {
		if !isTextChunk(kind) {
			return nil
		}
		data, err := io.ReadAll(r)
		keyword, text, _ := bytes.Cut(data, []byte{0})
		if name := string(keyword); err == nil && texts[name] == nil && (name == "prompt" || name == "workflow") {
			texts[name], err = decodePNGText(kind, text)
		}
		return err
	})
	if errors.Is(err, errTextTooLarge) {
		return nil, err
	}
	if err != nil {
		return nil, fmt.Errorf("the PNG is damaged or incomplete (%w); copy it again", err)
	}
	return texts, nil
}

// decodePNGText returns the text in the part of a chunk that follows its keyword.
func decodePNGText(kind string, data []byte) ([]byte, error) {
	switch {
	case kind == "zTXt" && len(data) > 0:
		data = data[1:]
	case kind == "iTXt" && len(data) > 2:
		isCompressed := data[0] != 0
		parts := bytes.SplitN(data[2:], []byte{0}, 3) // language, translated keyword, text
		if data = parts[len(parts)-1]; !isCompressed {
			return data, nil
		}
	default:
		return data, nil
	}
	z, err := zlib.NewReader(bytes.NewReader(data))
	if err != nil {
		return nil, err
	}
	text, err := io.ReadAll(io.LimitReader(z, maxTextBytes+1))
	if len(text) > maxTextBytes {
		return nil, errTextTooLarge
	}
	return text, err
}

// fingerprint returns a digest of a downloaded file. It leaves out the text chunks of a PNG, where ComfyUI
// stores the prompt, so that equal images have equal fingerprints.
func (f *Folder) fingerprint(name string) ([]byte, error) {
	file, err := os.Open(filepath.Join(f.dir, name))
	if err != nil {
		return nil, err
	}
	defer file.Close()
	r, hash := bufio.NewReader(file), sha256.New()
	if head, _ := r.Peek(len(pngSignature)); string(head) != pngSignature { //nolint:errcheck // A short file is no PNG.
		_, err = io.Copy(hash, r)
	} else if _, err = r.Discard(len(head)); err == nil {
		err = eachChunk(r, func(kind string, data io.Reader) (err error) {
			if !isTextChunk(kind) {
				_, err = io.Copy(hash, data)
			}
			return err
		})
	}
	return hash.Sum(nil), err
}

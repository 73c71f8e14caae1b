// Reference implementations for the interoperability tests.
//
//   node interop.mjs cids PATH...       one CID a line: files and directories as `ipfs add --cid-version=1 --raw-leaves`
//   node interop.mjs pack CAR PATH      write PATH as a CAR archive; prints its root
//   node interop.mjs unpack CAR         read an archive with every block checked: its root, then a CID a line

import { createHash } from 'node:crypto'
import { createReadStream, createWriteStream, readdirSync, statSync } from 'node:fs'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { pipeline } from 'node:stream/promises'

import { CarReader, CarWriter } from '@ipld/car'
import { importer } from 'ipfs-unixfs-importer'
import { fixedSize } from 'ipfs-unixfs-importer/chunker'
import { balanced } from 'ipfs-unixfs-importer/layout'

const options = {
  cidVersion: 1,
  rawLeaves: true,
  reduceSingleLeafToSelf: true,
  chunker: fixedSize({ chunkSize: 262144 }),
  layout: balanced({ maxChildrenPerNode: 174 })
}

function * sources (path, name) {
  if (statSync(path).isFile()) {
    yield { path: name, content: createReadStream(path) }
    return
  }
  yield { path: name }
  for (const child of readdirSync(path)) yield * sources(join(path, child), `${name}/${child}`)
}

async function add (path, put) {
  let root
  for await (const entry of importer(sources(path, 'it'), { put }, options)) root = entry.cid
  return root
}

const [task, ...paths] = process.argv.slice(2)

if (task === 'cids') {
  for (const path of paths) console.log(String(await add(path, async cid => cid)))
} else if (task === 'pack') {
  const blocks = new Map()
  const root = await add(paths[1], async (cid, bytes) => { blocks.set(String(cid), { cid, bytes }); return cid })
  const { writer, out } = CarWriter.create([root])
  const written = pipeline(Readable.from(out), createWriteStream(paths[0]))
  for (const block of blocks.values()) await writer.put(block)
  await writer.close()
  await written
  console.log(String(root))
} else {
  const reader = await CarReader.fromIterable(createReadStream(paths[0]))
  for (const root of await reader.getRoots()) console.log(String(root))
  for await (const { cid, bytes } of reader.blocks()) {
    const digest = createHash('sha256').update(bytes).digest()
    if (Buffer.compare(digest, Buffer.from(cid.multihash.digest)) !== 0) throw new Error(`${cid} is damaged`)
    console.log(String(cid))
  }
}
